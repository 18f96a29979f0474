/**
 * The contract of `permits` and `shared` on any backend: who can hold a lock concurrently, and in
 * which order waiters get it.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  forceRelease,
  inspectLock,
  LockLostError,
  LockNotAcquiredError,
  type LockOptions,
  withLock,
} from "@dreamer/utils/lock";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import type { Side, WaitWorld, Way } from "./wait.ts";
import { withSubscriptions } from "./wait_suite.ts";

const TTL = 60;
const SHORT_MS = 500;
/** Waits for less than a lease, so that a missed release fails the test. */
const PATIENT = { ttl: TTL, waitMs: 40_000 } as const;
const STAYS_SUBSCRIBED = "a waiter stays subscribed for a second";

const READER = { shared: true } as const;
const WRITER = {} as const;
const ONE_OF_TWO = { permits: 2 } as const;

type Context = WaitWorld & {
  key: string;
  /** Waits for a lock on the key. */
  wait(side: Side, options: LockOptions): Promise<DistributedLock>;
  /** Makes one attempt, and returns `null` if it is refused. */
  attempt(side: Side, options: LockOptions): Promise<DistributedLock | null>;
};

/** Registers all cases. Each test calls `open` once. */
export function permitsContract(
  name: string,
  way: Way,
  open: () => Promise<WaitWorld & AsyncDisposable>,
): void {
  let serial = 0;

  /** Registers a case. It gets its own key, and must leave nothing behind. */
  function testCase(title: string, fn: (it: Context) => Promise<void>): void {
    test(`${name}: ${title}`, async () => {
      await using world = await open();
      const key = `permits:${name}:${++serial}`;
      const wait = (side: Side, options: LockOptions) =>
        acquireLock(side.on, key, {
          ...PATIENT,
          ...options,
          throwOnFail: true,
        });
      const attempt = (side: Side, options: LockOptions) =>
        acquireLock(side.on, key, { ttl: TTL, ...options, throwOnFail: false });
      const untilQueued = withSubscriptions(world, way);
      await fn({ ...world, untilQueued, key, wait, attempt });
      await eventually(
        world,
        "no key is left",
        async () => await world.keysLeft(key) === 0,
      );
    }, { allowTimers: STAYS_SUBSCRIBED });
  }

  testCase(
    "inspectLock() lists the oldest 100 holders, whenever their leases end",
    async ({ here, key, wait, pass }) => {
      const locks = [await wait(here, { ...READER, ttl: 600, label: "old" })];
      await pass(50);
      for (let i = 0; i < 101; i++) locks.push(await wait(here, READER));
      const { holders = [] } = await inspectLock(here.on, key);
      assertEquals([holders[0].label, holders.length], ["old", 100]);
      await releaseAll(locks);
    },
  );

  /** Asserts that an attempt was granted, and returns its lock. */
  async function granted(
    lock: Promise<DistributedLock | null>,
  ): Promise<DistributedLock> {
    const held = await lock;
    assert(held !== null, "it was refused");
    assert(held.isAcquired());
    return held;
  }

  async function releaseAll(locks: readonly DistributedLock[]): Promise<void> {
    for (const lock of locks) assertEquals(await lock.release(), true);
  }

  testCase(
    "`permits` callers hold the lock concurrently, and the next is refused",
    async (it) => {
      const { attempt, here, there, key } = it;
      const first = await granted(attempt(here, ONE_OF_TWO));
      const second = await granted(attempt(there, ONE_OF_TWO));
      assertStrictEquals(await attempt(here, ONE_OF_TWO), null);
      const error = await assertRejects(
        () => acquireLock(there.on, key, ONE_OF_TWO),
        LockNotAcquiredError,
      );
      assert(error.retryAfterMs! > 0);
      assertEquals(await first.release(), true);
      assertEquals(await first.release(), false);
      const third = await granted(attempt(there, ONE_OF_TWO));
      assertStrictEquals(await attempt(here, ONE_OF_TWO), null);
      await releaseAll([second, third]);
    },
  );

  testCase("each request is limited by its own `permits`", async (it) => {
    const { attempt, here, there } = it;
    const first = await granted(attempt(here, { permits: 3 }));
    const second = await granted(attempt(there, { permits: 3 }));
    assertStrictEquals(await attempt(here, { permits: 2 }), null);
    const third = await granted(attempt(there, { permits: 3 }));
    await releaseAll([first, second, third]);
  });

  testCase("readers hold the lock together, a writer alone", async (it) => {
    const { attempt, here, there } = it;
    const readers = await Promise.all(
      [here, there, here].map((side) => granted(attempt(side, READER))),
    );
    for (const side of [here, there]) {
      assertStrictEquals(await attempt(side, WRITER), null);
    }
    await releaseAll(readers);
    const writer = await granted(attempt(here, WRITER));
    for (const options of [READER, ONE_OF_TWO, WRITER]) {
      assertStrictEquals(await attempt(there, options), null);
    }
    await releaseAll([writer]);
  });

  testCase(
    "readers who come after a waiting writer are served after it",
    async (it) => {
      const { attempt, wait, served, untilQueued, here, there, key } = it;
      const order: string[] = [];
      const reader = await granted(attempt(here, READER));
      const enter = async (who: string, lock: Promise<DistributedLock>) => {
        const held = await lock;
        order.push(who);
        return held;
      };
      const writer = enter("writer", wait(there, WRITER));
      await untilQueued(key, 1);
      assertStrictEquals(await attempt(here, READER), null);
      const later = [here, there].map((side) =>
        enter("reader", wait(side, READER))
      );
      await untilQueued(key, 3);
      assertEquals(order, []);
      assertEquals(await reader.release(), true);
      const held = await served(writer);
      assertEquals(order, ["writer"]);
      assertEquals(await held.release(), true);
      await releaseAll(await served(Promise.all(later)));
    },
  );

  testCase(
    "a writer that gives up lets in the readers behind it",
    async (it) => {
      const { attempt, wait, served, untilQueued, here, there, key } = it;
      const reader = await granted(attempt(here, READER));
      const abort = new AbortController();
      const writer = wait(there, { signal: abort.signal, waitMs: Infinity });
      const ended = writer.catch((error) => error);
      await untilQueued(key, 1);
      const later = wait(here, READER);
      await untilQueued(key, 2);
      abort.abort("enough");
      assertEquals(await ended, "enough");
      await releaseAll([await served(later), reader]);
    },
  );

  testCase(
    "a reader keeps waiting when a writer gets the lock, or another waiter leaves",
    async (it) => {
      const { attempt, wait, served, untilQueued, here, there, key } = it;
      const holder = await granted(attempt(here, WRITER));
      // With fencing, the release can't take its fast path.
      const writing = wait(there, { fencing: true });
      await untilQueued(key, 1);
      const reading = wait(here, READER);
      await untilQueued(key, 2);
      const abort = new AbortController();
      const leaving = wait(there, { ...READER, signal: abort.signal })
        .catch((error) => error);
      await untilQueued(key, 3);
      const assertWriterIsAlone = async (waiting: number) => {
        const info = await inspectLock(here.on, key);
        assertEquals([info.kind, info.waiting], ["exclusive", waiting]);
      };

      assertEquals(await holder.release(), true);
      const writer = await served(writing);
      await assertWriterIsAlone(2);
      abort.abort("enough");
      assertEquals(await leaving, "enough");
      await eventually(
        it,
        "the waiter has left",
        async () => (await inspectLock(here.on, key)).waiting! < 2,
      );
      await assertWriterIsAlone(1);
      assertEquals(await writer.release(), true);
      await releaseAll([await served(reading)]);
    },
  );

  testCase(
    "a second holder does not change the lease of the first",
    async (it) => {
      const { attempt, here, there, key } = it;
      const first = await granted(attempt(here, { ...ONE_OF_TWO, ttl: 600 }));
      const second = await granted(attempt(there, ONE_OF_TWO));
      assertEquals(await second.release(), true);
      const { remainingMs = 0 } = await inspectLock(here.on, key);
      assert(
        first.remainingMs <= remainingMs,
        `the server has ${remainingMs} ms`,
      );
      await releaseAll([first]);
    },
  );

  testCase(
    "waiters get released permits in order",
    async (it) => {
      const { attempt, wait, served, untilQueued, here, there, key } = it;
      const held = await Promise.all(
        [here, there].map((side) => granted(attempt(side, ONE_OF_TWO))),
      );
      const waiting: Promise<DistributedLock>[] = [];
      for (const side of [there, here, there]) {
        waiting.push(wait(side, ONE_OF_TWO));
        await untilQueued(key, waiting.length);
      }
      for (const next of waiting) {
        assertEquals(await held.shift()!.release(), true);
        held.push(await served(next));
      }
      for (const lock of held) lock.assertHeld();
      await releaseAll(held);
    },
  );

  testCase("an expired permit goes to the next waiter", async (it) => {
    const { attempt, wait, served, here, there } = it;
    const short = await granted(attempt(here, ONE_OF_TWO));
    const other = await granted(attempt(there, ONE_OF_TWO));
    const { signal } = short;
    const isConfirmed = await shorten(short);
    const lock = await served(wait(there, ONE_OF_TWO));
    assertFalse(short.isAcquired(), "one holder too many");
    assert(signal.reason instanceof LockLostError);
    if (isConfirmed || it.hasFakeClock) {
      assertEquals(signal.reason.reason, "expired");
    }
    assertEquals(await short.release(), false);
    other.assertHeld();
    await releaseAll([lock, other]);
  });

  testCase("release() of an expired permit returns false", async (it) => {
    const { attempt, here, there, pass } = it;
    const other = await granted(attempt(there, ONE_OF_TWO));
    const short = await granted(attempt(here, ONE_OF_TWO));
    await shorten(short);
    await pass(SHORT_MS + 100);
    assertEquals(await short.release(), false);
    assertEquals(await other.release(), true);
  });

  testCase(
    "each holder has a lease, a label and a token of its own",
    async (it) => {
      const { attempt, here, there, key } = it;
      const options = { permits: 3, fencing: true };
      const first = await granted(attempt(here, { ...options, label: "a" }));
      const second = await granted(
        attempt(there, { ...options, label: "b & c", ttl: 20 }),
      );
      assert(second.fencingToken! > first.fencingToken!);
      await first.extend(90);
      assert(first.remainingMs > 60_000 && first.remainingMs < 90_000);
      assert(second.remainingMs < 20_000);
      const info = await inspectLock(here.on, key);
      assert(info.held && info.label === undefined && !info.isForeign);
      const holders = info.holders!.toSorted((a, b) =>
        a.label!.localeCompare(b.label!)
      );
      assertEquals(holders.map(({ label }) => label), ["a", "b & c"]);
      assert(holders[0].remainingMs > 60_000);
      assert(holders[1].remainingMs > 0 && holders[1].remainingMs <= 20_000);
      assert(info.remainingMs! > 60_000);
      await releaseAll([first]);
      const alone = await inspectLock(there.on, key);
      assertEquals(alone.holders!.map(({ label }) => label), ["b & c"]);
      assertEquals(alone.label, "b & c");
      await releaseAll([second]);
      assertEquals((await inspectLock(here.on, key)).holders, undefined);
    },
  );

  testCase(
    "a released permit can be acquired again with the same options",
    async (it) => {
      const { attempt, here, there } = it;
      const first = await granted(attempt(here, ONE_OF_TWO));
      const second = await granted(attempt(there, ONE_OF_TWO));
      assertEquals(await first.release(), true);
      assertEquals(await first.acquire(), true);
      assertStrictEquals(await attempt(there, ONE_OF_TWO), null);
      await releaseAll([first, second]);
    },
  );

  testCase("a permit can be resumed in another process", async (it) => {
    const { attempt, here, there } = it;
    const first = await granted(attempt(here, { ...ONE_OF_TWO, label: "a" }));
    const second = await granted(attempt(there, ONE_OF_TWO));
    const json = JSON.stringify(first.handOver());
    const resumed = await DistributedLock.resume(there.on, json);
    assert(resumed.isAcquired());
    assertStrictEquals(await attempt(here, ONE_OF_TWO), null);
    await assertRejects(
      () => DistributedLock.resume(here.on, json),
      LockLostError,
    );
    await resumed.extend();
    await releaseAll([second, resumed]);
  });

  testCase(
    "two handles with the same custom owner don't share a permit",
    async (it) => {
      const owner = crypto.randomUUID();
      const [first, second, remote] = [it.here, it.here, it.there].map((
        { on },
      ) => new DistributedLock(on, it.key, owner, TTL, ONE_OF_TWO));
      const local = await Promise.all([first.acquire(), second.acquire()]);
      assertEquals([...local, await remote.acquire()], [true, false, false]);
      await releaseAll([first]);
    },
  );

  testCase("a handle with a custom owner acquires a permit", async (it) => {
    const { attempt, here, there, key } = it;
    const [first, second, third] = [here, there, here].map(({ on }) =>
      new DistributedLock(on, key, crypto.randomUUID(), TTL, ONE_OF_TWO)
    );
    assertEquals(await first.acquire(), true);
    assertEquals(await second.acquire(), true);
    assertEquals(await third.acquire(), false);
    assertStrictEquals(await attempt(there, WRITER), null);
    await releaseAll([first, second]);
  });

  testCase("a reader with the nil UUID releases only itself", async (it) => {
    const { attempt, here, there, key } = it;
    const nil = "00000000-0000-0000-0000-000000000000";
    const first = new DistributedLock(here.on, key, nil, TTL, READER);
    assertEquals(await first.acquire(), true);
    const second = await granted(attempt(there, READER));
    assertEquals(await first.release(), true);
    assertStrictEquals(await attempt(here, WRITER), null);
    await releaseAll([second]);
  });

  testCase("nobody can resume the holds of all readers", async (it) => {
    const { attempt, here, there, key } = it;
    const first = await granted(attempt(here, READER));
    const second = await granted(attempt(there, READER));
    const owner = `${"0".repeat(32)}@&`;
    const json = { key, owner, ttl: TTL, autoExtend: false };
    await assertRejects(
      () => DistributedLock.resume(here.on, json),
      LockLostError,
    );
    assertEquals([await first.release(), await second.release()], [true, true]);
  });

  testCase("forceRelease() releases all holders", async (it) => {
    const { attempt, wait, served, untilQueued, here, there, key } = it;
    const writer = await granted(attempt(here, WRITER));
    const waiting = [here, there].map((side) => wait(side, READER));
    await untilQueued(key, 2);
    assertEquals(await writer.release(), true);
    const readers = await served(Promise.all(waiting));
    const signals = readers.map(({ signal }) => signal);
    assertEquals(await forceRelease(here.on, key), true);
    assertFalse((await inspectLock(there.on, key)).held);
    // Holders that waited with a subscription are notified.
    if (way === "notified") {
      await eventually(it, "all are notified", () => signals.every(isAborted));
    }
    for (const reader of readers) {
      const error = await reader.extend().catch((error) => error);
      assert(error instanceof LockLostError);
      assertEquals(error.reason, "deleted");
    }
  });

  testCase(
    "a writer with `&` in its label is not mistaken for a reader",
    async (it) => {
      const { attempt, here, there, key } = it;
      const reader = await granted(attempt(here, READER));
      const read = async () => {
        await forceRelease(there.on, key);
        writer = await granted(attempt(there, { ...WRITER, label: "R&D" }));
      };
      let writer: DistributedLock | undefined;
      const errors = [
        await withLock(here.on, key, read, { ...READER, ttl: TTL })
          .catch((error) => error),
        await reader.extend().catch((error) => error),
      ];
      assertEquals(errors.map(({ reason }) => reason), ["taken", "taken"]);
      await writer?.release();
    },
  );

  testCase(
    "withLock() never runs more than `permits` functions",
    async (it) => {
      const { served, here, there, key } = it;
      let running = 0;
      let most = 0;
      const run = (side: Side) =>
        withLock(side.on, key, async (lock) => {
          most = Math.max(most, ++running);
          for (let turns = 0; turns < 20; turns++) await Promise.resolve();
          lock.assertHeld();
          running--;
        }, { ...PATIENT, permits: 3 });
      const all = Array.from(
        { length: 20 },
        (_, i) => run(i % 2 ? here : there),
      );
      await served(Promise.all(all));
      assert(most <= 3, `${most} ran concurrently`);
    },
  );
}

const isAborted = ({ aborted }: AbortSignal) => aborted;

/**
 * Makes a lease expire soon. Returns whether the reply arrived in time, which a busy machine can
 * prevent.
 */
function shorten(lock: DistributedLock): Promise<boolean> {
  return lock.extend({ ttlMs: SHORT_MS }).then(() => true, () => false);
}

/** Waits for `condition`, but for less than a lease. Only the fake clock has a tight limit. */
async function eventually(
  world: WaitWorld,
  what: string,
  condition: () => unknown,
): Promise<void> {
  if (!world.hasFakeClock) return await until(what, condition);
  for (let ms = 0; !await condition(); ms += 2) {
    assert(ms < 2_000, `Timed out after ${ms} ms while waiting until ${what}`);
    await world.pass(2);
  }
}
