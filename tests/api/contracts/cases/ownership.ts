/** Ownership, on any backend: only the owner or `forceRelease()` can end or extend a hold. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertNotEquals,
  assertNotStrictEquals,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  forceRelease,
  inspectLock,
  LockError,
  LockLostError,
} from "@dreamer/utils/lock";
import { resolveBackend } from "../../../../src/api/connect.ts";
import type { LockSuite } from "../lock_suite.ts";
import { isFree, type WaitSuite } from "../wait_suite.ts";

/** Registers the cases with one client. */
export function lockCases({ test, testOptional }: LockSuite): void {
  test("only the first of several calls of release() returns true", async ({ on, key }) => {
    const lock = await acquireLock(on, key);
    assertEquals(
      await Promise.all([lock.release(), lock.release(), lock.release()]),
      [true, false, false],
    );
    assertEquals(await lock.release(), false);
  });

  test("release() leaves the lock of the next holder alone", async ({ on, key, others }) => {
    const lock = await acquireLock(on, key, { ttl: 10 });
    await others.take(lock);
    assertEquals(await lock.release(), false);
    assert(await others.hasLock());
  });

  test(
    "extend() rejects when someone else has the lock, and leaves it alone",
    async ({ on, key, others }) => {
      const lock = await acquireLock(on, key, { ttl: 10 });
      const { signal } = lock;
      await others.take(lock);
      const error = await assertRejects(() => lock.extend(), LockLostError);
      assertEquals(error.reason, "taken");
      assertStrictEquals(signal.reason, error);
      assertFalse(lock.isAcquired());
      assert(await others.hasLock());
    },
  );

  test("an attempt that arrives twice recognizes its own owner", async ({ on, key }) => {
    const backend = resolveBackend(on);
    const claim = { key, owner: "resent", ttlMs: 30_000 };
    assert((await backend.tryAcquire(claim)).granted);
    assert((await backend.tryAcquire(claim)).granted);
    assertEquals(await backend.release(claim), "done");
  });

  testOptional(
    "two handles with the same custom owner exclude each other",
    async ({ on, key }) => {
      const [first, second] = [1, 2].map(() =>
        new DistributedLock(on, key, "pid-1", 30)
      );
      assertEquals(
        [await first.acquire(), await second.acquire()],
        [true, false],
      );
      assertEquals(
        [await second.release(), await first.release()],
        [false, true],
      );
    },
  );

  testOptional(
    "a handle with the owner of a held lock can't acquire that lock too",
    async ({ on, key }) => {
      const first = await acquireLock(on, key);
      const second = new DistributedLock(on, key, first.owner, 30);
      assertFalse(await second.acquire());
      assert(await first.release(), "the refusal has not freed the lock");
      assert(await second.acquire());
      assert(await second.release());
    },
  );

  test(
    "a lock with a custom owner can only be released by that owner",
    async ({ on, key }) => {
      const lock = new DistributedLock(on, key, "my-own-value", 10);
      assertFalse(lock.isAcquired());
      assertEquals([lock.owner, lock.remainingMs], ["my-own-value", 0]);
      assertEquals(lock.signal.aborted, true);
      assertEquals(await lock.release(), false);
      assertEquals(await lock.acquire(), true);
      assertEquals(await lock.acquire(), true, "held already");
      const rival = new DistributedLock(on, key, "another-value", 10);
      assertEquals(await rival.acquire(), false);
      assertEquals(await rival.release(), false);
      assertEquals(await lock.release(), true);
      assertEquals(
        await Promise.all([rival.acquire(), rival.acquire()]),
        [true, true],
      );
      assertEquals(await rival.release(), true);
    },
  );

  testOptional(
    "a caller that has only the owner can extend the lock, but not shorten it",
    async ({ on, key }) => {
      const { owner } = (await acquireLock(on, key, { ttl: 30 })).handOver();
      const leftMs = async () => (await inspectLock(on, key)).remainingMs!;
      const byOwner = new DistributedLock(on, key, owner, 120);
      await byOwner.extend();
      assert(await leftMs() > 60_000, "it was not extended");
      await byOwner.extend(10);
      assert(await leftMs() > 60_000, "it was shortened");
      await byOwner.extend(600);
      assert(await leftMs() > 300_000, "the argument was ignored");
      assertFalse(byOwner.isAcquired());
      assertEquals(await byOwner.release(), true);
    },
  );

  test(
    "extend() by an owner that doesn't hold the lock rejects, and doesn't acquire it",
    async ({ on, key }) => {
      const assertRefused = async () => {
        const former = new DistributedLock(on, key, "former", 30);
        const error = await assertRejects(() => former.extend(), LockError);
        assertEquals(error.code, "LOCK_NOT_HELD");
      };
      await assertRefused();
      const lock = await acquireLock(on, key);
      await assertRefused();
      assertEquals(await lock.release(), true);
    },
  );

  testOptional(
    "a handle that is acquired again gets a new owner",
    async ({ on, key, others }) => {
      const lock = await acquireLock(on, key, { ttl: 10, label: "again" });
      const { owner, signal } = lock;
      await others.take(lock);
      assertEquals(await lock.release(), false);
      assertEquals(await lock.acquire(), false);
      await others.release();
      assertEquals(await lock.acquire(), true);
      assertNotEquals(lock.owner, owner);
      assertEquals((await inspectLock(on, key)).label, "again");
      assert(lock.isAcquired());
      assert(lock.signal !== signal);
      assertFalse(lock.signal.aborted);
      assertEquals(await lock.release(), true);
    },
  );

  testOptional(
    "forceRelease() with an id leaves the next holder alone",
    async ({ on, key }) => {
      const seen = await acquireLock(on, key, { ttl: 30 });
      const { id, kind } = await inspectLock(on, key);
      assertEquals(kind, "exclusive");
      await seen.release();
      const next = await acquireLock(on, key, { ttl: 30 });
      assertEquals(await forceRelease(on, key, { id }), false);
      await next.extend();
      const { id: another } = await inspectLock(on, key);
      assertEquals(await forceRelease(on, key, { id: another }), true);
      assertEquals(await next.release(), false);
    },
  );
}

/** Registers the cases with waiters. */
export function waitCases({ test }: WaitSuite): void {
  test(
    "a former holder can't release or extend the lock of the next waiter",
    async (it) => {
      const { wait, hold, here, served, untilQueued, key } = it;
      for (const localTurns of [16, 0]) {
        const holder = await hold();
        const waiting = [
          wait(here, { localTurns }),
          wait(here, { localTurns }),
        ];
        await untilQueued(key, localTurns === 0 ? 2 : 1);
        await holder.release();
        // Without a queue, either waiter may be served first.
        const first = await served(Promise.race(waiting));
        const { signal } = first;
        assertEquals(await first.release(), true);
        const locks = await served(Promise.all(waiting));
        const second = locks.find((lock) => lock !== first)!;
        assertNotStrictEquals(second.signal, signal);
        assertFalse(first.isAcquired());
        assertEquals(first.remainingMs, 0);
        assert(second.isAcquired());
        const { remainingMs } = second;
        assertEquals(await first.release(), false);
        const error = await assertRejects(() => first.extend(60), LockError);
        assertEquals(error.code, "LOCK_NOT_HELD");
        assert(second.remainingMs <= remainingMs, "it was extended");
        assertFalse(signal.aborted, "a release is no loss");
        assertFalse(second.signal.aborted);
        assertFalse(await isFree(it));
        await second.extend(120);
        assert(second.remainingMs > 90_000 && !first.isAcquired());
        assertEquals(await second.release(), true);
        assert(await isFree(it));
      }
    },
  );
}
