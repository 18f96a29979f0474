/**
 * Cases with short leases or deadlines, on any backend. The quick tier runs them only on the fake
 * clock.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
} from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  LockLostError,
} from "@dreamer/utils/lock";
import { ownerOf } from "../../../support/owner.ts";
import type { LockSuite } from "../lock_suite.ts";
import type { WaitSuite } from "../wait_suite.ts";

/** Registers the cases with one client. */
export function lockCases({ test }: LockSuite): void {
  test(
    "graceMs aborts the signal before anyone else can acquire the lock",
    async ({ on, key, pass }) => {
      const lock = await acquireLock(on, key, { ttl: 3, graceMs: 1_500 });
      const { signal } = lock;
      let attempts = 0;
      while (!signal.aborted) await pass(10);
      assertInstanceOf(signal.reason, LockLostError);
      for (;; attempts++) {
        const next = await acquireLock(on, key, { throwOnFail: false });
        await next?.release();
        if (next !== null) break;
        await pass(10);
      }
      assert(attempts > 0, "the holder had no time to stop");
    },
  );
}

/** Registers the cases with waiters. */
export function waitCases({ hasQueue, test }: WaitSuite): void {
  test("an expired lock goes to the next waiter", async (it) => {
    const { wait, hold, there, served } = it;
    const holder = await hold({ ttl: 2 });
    const { signal } = holder;
    const lock = await served(wait(there));
    assertFalse(holder.isAcquired(), "two holders");
    assert(signal.aborted);
    assert(lock.isAcquired());
    assertEquals(await holder.release(), false);
    lock.assertHeld();
    assertEquals(await lock.release(), true);
  });

  if (!hasQueue) return;

  test(
    "a waiter keeps its short ttl when the lock is passed on within the process",
    async (it) => {
      const { wait, here, there, served } = it;
      // This lock gets its full lease, because nobody else is waiting.
      const before = await served(wait(here, { ttl: 60 }));
      const short = wait(here, { ttl: 1.5 });
      await before.release();
      // This holder never releases the lock, which looks like a crash to the other waiters.
      const abandoned = await served(short);
      const lock = await served(wait(there, { waitMs: 20_000 }));
      assertFalse(abandoned.isAcquired(), "two holders");
      assertEquals(await lock.release(), true);
    },
  );

  test(
    "a lock that is passed on within the process has one valid handle at a time",
    async (it) => {
      const { wait, hold, here, served, untilQueued, key } = it;
      let passed = 0;
      // A hand-off happens only if the machine is fast enough, so try many rounds.
      for (let round = 0; round < 200 && passed < 3; round++) {
        const holder = await hold();
        const waiting = Array.from({ length: 4 }, () => wait(here));
        await untilQueued(key, 1);
        await holder.release();
        let last: DistributedLock | undefined;
        for (const each of waiting) {
          const lock = await served(each);
          assertFalse(last?.isAcquired() ?? false, "two handles of one hold");
          if (last && ownerOf(lock) === ownerOf(last)) {
            passed++;
            assertEquals(await last.release(), false);
            assert(lock.isAcquired());
            assert(lock.remainingMs <= 60_000 - 2);
          }
          assertEquals(await lock.release(), true);
          last = lock;
        }
      }
      assert(passed >= 3, "too few hand-offs");
    },
  );
}
