/** The contract of a lock on several keys: a caller gets all of them or none. */
import { assert, assertEquals, assertFalse, assertRejects } from "@std/assert";

import {
  acquireLock,
  forceRelease,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import type { RedisServer } from "../../support/redis/server.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

/** The client that the suite runs on. */
interface World extends AsyncDisposable {
  readonly client: LockTarget;
  /** Counts the entries that are left for `key`, on a backend without a Redis server. */
  keysLeft?(key: string): Promise<number>;
}

let serial = 0;

/**
 * Registers all cases. Each test calls `open` once.
 *
 * @param server Returns the client's Redis server, if it has one. No key may be left there.
 */
export function severalKeysContract(
  name: string,
  open: () => Promise<World>,
  server?: () => RedisServer,
): void {
  function testCase(
    title: string,
    fn: (
      on: LockTarget,
      keys: readonly [string, string, string],
    ) => Promise<void>,
  ): void {
    test(`${name}: ${title}`, async () => {
      const prefix = `several:${++serial}:`;
      {
        await using it = await open();
        const keys = [`${prefix}a`, `${prefix}b`, `${prefix}c`] as const;
        await fn(it.client, keys);
        // A cancelled wait is cleaned up in the background. The limit is less than a lease.
        for (const key of keys) {
          const isGone = async () => !await it.keysLeft?.(key);
          await until(`nothing is left of ${key}`, isGone, 15_000);
        }
      }
      await timersEnd();
      if (server === undefined) return;
      const left = await server().command("KEYS", `*${prefix}*`) as string[];
      assertEquals(
        // On an old server, a write of one millisecond precedes the scripts.
        left.filter((key) => !/:(fence|check)$/.test(key)),
        [],
        "keys left behind",
      );
    });
  }

  testCase(
    "several keys are sorted, deduplicated, acquired and released together",
    async (on, keys) => {
      const [a, b, c] = keys;
      const startedAt = performance.now();
      const lock = await acquireLock(on, [c, a, b, a]);
      assertEquals(lock.keys, [a, b, c]);
      assertEquals(lock.key, a);
      assert(lock.isAcquired());
      assert(lock.remainingMs > 29_000 - (performance.now() - startedAt));
      for (const key of keys) {
        assertEquals(await acquireLock(on, key, { throwOnFail: false }), null);
      }
      assertEquals(await lock.release(), true);
      assertEquals(await lock.release(), false);
      await (await acquireLock(on, keys)).release();
    },
  );

  testCase(
    "no key is acquired if one of several is taken",
    async (on, [a, b, c]) => {
      const other = await acquireLock(on, b);
      const refusal = await assertRejects(
        () => acquireLock(on, [a, b, c]),
        LockNotAcquiredError,
      );
      assertEquals(refusal.key, b);
      assertEquals(await acquireLock(on, [c, b], { throwOnFail: false }), null);
      await assertRejects(
        () => acquireLock(on, [a, b, c], { waitMs: 40 }),
        LockNotAcquiredError,
      );
      // On a busy machine, the refused calls may still be releasing the keys that they got.
      const free = await acquireLock(on, [c, a], { waitMs: 20_000 });
      await free.release();
      await other.release();
    },
  );

  testCase(
    "several keys are refused if a reader has one of them",
    async (on, [a, b]) => {
      await using _ = await acquireLock(on, b, { shared: true });
      assertEquals(await acquireLock(on, [a, b], { throwOnFail: false }), null);
    },
  );

  testCase(
    "the fencing token of each of several keys increases",
    async (on, keys) => {
      const readTokens = () =>
        withLock(on, keys, (lock) => lock.fencingTokens, { fencing: true });
      const [first, second] = [await readTokens(), await readTokens()];
      for (const key of keys) assert(second.get(key)! > first.get(key)!, key);
    },
  );

  testCase(
    "losing one of several keys loses the whole lock",
    async (on, [a, b]) => {
      const lock = await acquireLock(on, [a, b], { ttl: 30 });
      const { signal } = lock;
      assertFalse(signal.aborted);
      if (server === undefined) await forceRelease(on, b);
      else await server().command("DEL", b);
      const loss = await assertRejects(() => lock.extend(), LockLostError);
      assertEquals(loss.key, b);
      assert(signal.aborted && signal.reason === loss);
      assertFalse(lock.isAcquired());
      assertEquals(lock.remainingMs, 0);
      assertEquals(await lock.release(), false);
    },
  );

  testCase(
    "a waiter gets several keys when all are free",
    async (on, [a, b, c]) => {
      const first = await acquireLock(on, [a, b]);
      const second = await acquireLock(on, c);
      const both = withLock(on, [c, b, a], (lock) => lock.isAcquired(), {
        waitMs: Infinity,
      });
      await second.release();
      await first.release();
      assertEquals(await both, true);
    },
  );

  testCase(
    "a cancelled wait releases the keys that it has acquired",
    async (on, [a, b]) => {
      const other = await acquireLock(on, b);
      const abort = new AbortController();
      const waiting = acquireLock(on, [a, b], {
        waitMs: Infinity,
        signal: abort.signal,
      }).catch((reason) => reason);
      await until(
        "the first key is acquired",
        async () => {
          const lock = await acquireLock(on, a, { throwOnFail: false });
          await lock?.release();
          return lock === null;
        },
      );
      abort.abort("enough");
      assertEquals(await waiting, "enough");
      await until("the first key is released", async () => {
        const lock = await acquireLock(on, a, { throwOnFail: false });
        await lock?.release();
        return lock !== null;
      });
      await other.release();
    },
  );

  testCase("several keys accept a polyfilled signal", async (on, keys) => {
    const polyfill = Object.assign(new EventTarget(), { aborted: false });
    const signal = polyfill as unknown as AbortSignal;
    const lock = await acquireLock(on, keys, { signal, waitMs: 40_000 });
    assertEquals(await lock.release(), true);
  });
}
