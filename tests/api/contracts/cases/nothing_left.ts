/** Clean-up, on any backend: no lock stays behind, however a call ends. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertMatch,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  LockBackendError,
  LockLostError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import type { LockSuite } from "../lock_suite.ts";
import { isFree, type WaitSuite } from "../wait_suite.ts";

/** Registers the cases with one client. */
export function lockCases({ test, testOptional }: LockSuite): void {
  test("withLock() releases the lock and rethrows when fn throws", async ({ on, key }) => {
    const bad = new Error("fn failed");
    const caught = await withLock(on, key, () => Promise.reject(bad))
      .catch((error) => error);
    assertStrictEquals(caught, bad);
    assertEquals("cause" in bad, false);
    await withLock(on, key, () => {});
  });

  test("release() also frees a lock that is still being acquired", async ({ on, key }) => {
    const lock = new DistributedLock(on, key, "my-own-value", 10);
    const acquiring = lock.acquire();
    assertEquals(await lock.release(), true);
    assertEquals(await acquiring, true);
    assertFalse(lock.isAcquired());
    let inBlock: Promise<boolean>;
    {
      await using another = new DistributedLock(on, key, "another", 10);
      inBlock = another.acquire();
    }
    assertEquals(await inBlock, true);
    const next = new DistributedLock(on, key, "next", 10);
    assertEquals(await next.acquire(), true);
    assertEquals(await next.release(), true);
  });

  testOptional(
    "releaseAll() with force releases every lock and aborts its signal",
    async ({ on, key }) => {
      const lock = await acquireLock(on, key);
      const several = await acquireLock(on, [`${key}:1`, `${key}:2`]);
      await (await acquireLock(on, `${key}:3`)).release();
      const working = withLock(on, `${key}:4`, async ({ signal }) => {
        const aborted = new Promise((resolve) => {
          signal.addEventListener("abort", resolve);
        });
        assertEquals(await releaseAll(on, { force: true }), {
          released: 4,
          unanswered: 0,
          cancelled: 0,
        });
        await aborted;
      });
      const error = await assertRejects(() => working, LockLostError);
      assertEquals(error.reason, "deleted");
      assertMatch(error.message, /releaseAll\(\) released it$/);
      for (const { keys, signal } of [lock, several]) {
        assert(signal.aborted);
        for (const key of keys) assertFalse((await inspectLock(on, key)).held);
      }
      assertEquals(await lock.release(), false);
      const nothing = { released: 0, unanswered: 0, cancelled: 0 };
      assertEquals(await releaseAll(on, { force: true }), nothing);
    },
  );

  testOptional(
    "releaseAll() rejects waiting calls, and all later calls",
    async ({ on, key }) => {
      await acquireLock(on, key);
      const other = `${key}:other`;
      const calls = [
        ...[1, 2, 3].map(() => acquireLock(on, key, { waitMs: 40_000 })),
        acquireLock(on, [key, other], { waitMs: 40_000 }),
        // The server may grant this attempt before the releases reach it.
        acquireLock(on, other),
      ].map((call) => assertRejects(() => call, LockBackendError));
      // Call it twice, as a process does that receives two signals in a row.
      await Promise.all([
        releaseAll(on, { force: true }),
        releaseAll(on, { force: true }),
      ]);
      for (const error of await Promise.all(calls)) {
        assertMatch(error.message, /^Cannot acquire ".+": releaseAll\(\) was/);
      }
      const late = [
        () => acquireLock(on, key),
        () => acquireLock(on, key, { waitMs: 1_000 }),
        () => acquireLock(on, [key, other]),
        () => withLock(on, key, () => {}),
        () => new DistributedLock(on, key, "my-own-value", 10).acquire(),
      ];
      for (const call of late) await assertRejects(call, LockBackendError);
      for (const one of [key, other]) {
        assertFalse((await inspectLock(on, one)).held);
      }
    },
  );
}

/** Registers the cases with waiters. */
export function waitCases({ hasQueue, test, soon }: WaitSuite): void {
  test(
    "an abort at the moment of the grant leaves the key free",
    async (it) => {
      const { wait, here, there, served, untilQueued, key, pass } = it;
      const outcomes = { held: 0, aborted: 0 };
      for (let round = 0; round < (hasQueue ? 40 : 8); round++) {
        const side = round % 2 === 0 ? here : there;
        const holder = await served(wait(here));
        const abort = new AbortController();
        const waiting = wait(side, {
          signal: abort.signal,
          localTurns: round % 4 < 2 ? 16 : 0,
        });
        const settled = waiting.then((lock) => {
          outcomes.held++;
          assert(lock.isAcquired());
          return lock.release();
        }, (error) => {
          outcomes.aborted++;
          assertStrictEquals(error, abort.signal.reason);
        });
        if (round % 8 < 4) await untilQueued(key, 1);
        const released = holder.release();
        // Vary the moment of the abort, from before the release is sent until after its reply.
        if (round % 5 === 1) await Promise.resolve();
        if (round % 5 === 2) await pass(0);
        if (round % 5 === 3) await released;
        if (round % 5 === 4) await pass(1);
        abort.abort(new Error("just now"));
        assertEquals(await released, true);
        await served(settled);
        await soon(it, "the key is free", () => isFree(it));
      }
      assert(outcomes.aborted > 0, "the abort always came too late");
    },
  );
}
