/** Accurate status, on any backend: a handle never claims a lock that it may have lost. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertRejects,
  assertStrictEquals,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  forceRelease,
  LockError,
  LockLostError,
  withLock,
} from "@dreamer/utils/lock";
import { type LockSuite, passUntil } from "../lock_suite.ts";

/** Registers the cases with one client. */
export function lockCases(
  { test, testOnFakeClock, testOptionalOnFakeClock }: LockSuite,
): void {
  testOnFakeClock(
    "a lock reports its expiry before anyone else can acquire it",
    async ({ on, key, pass }) => {
      const lock = await acquireLock(on, key, { ttl: 0.6 });
      const { signal } = lock;
      const aborted = new Promise<void>((done) =>
        signal.addEventListener("abort", () => done(), { once: true })
      );
      let next: DistributedLock | null = null;
      while (next === null) {
        await pass(10);
        next = await acquireLock(on, key, { throwOnFail: false });
      }
      assertFalse(lock.isAcquired(), "two holders");
      await aborted;
      assertInstanceOf(signal.reason, LockLostError);
      assertEquals(signal.reason.reason, "expired");
      assertEquals([signal.reason.code, signal.reason.key], ["LOCK_LOST", key]);
      assertStrictEquals(
        assertThrows(() => lock.assertHeld(), LockLostError),
        signal.reason,
      );
      await assertRejects(() => lock.extend(), LockLostError);
      assertEquals(await lock.release(), false);
      assert(next.isAcquired());
      await next.release();
    },
  );

  test("remainingMs stays below a fractional ttl", async ({ on, key }) => {
    const lock = await acquireLock(on, key, { ttl: 29.9 });
    assert(lock.remainingMs > 15_000 && lock.remainingMs <= 29_900 - 301);
    await lock.release();
  });

  test("extend() replaces the lease with a longer or a shorter one", async ({ on, key }) => {
    const lock = await acquireLock(on, key, { ttl: 30 });
    await lock.extend(90);
    assert(lock.remainingMs > 60_000 && lock.remainingMs <= 90_000 - 902);
    await lock.extend(15);
    assert(lock.remainingMs > 0 && lock.remainingMs <= 15_000 - 152);
    await lock.extend();
    assert(lock.remainingMs > 15_000 && lock.remainingMs <= 30_000 - 302);
    // Extensions apply in the order of their calls, even if they overlap.
    await Promise.all([lock.extend(90), lock.extend(60), lock.extend(15)]);
    assert(lock.remainingMs <= 15_000 - 152);
    await lock.release();
    const error = await assertRejects(() => lock.extend(), LockError);
    assertEquals(error.code, "LOCK_NOT_HELD");
  });

  test(
    "extend() rejects when the lock was deleted, and does not recreate it",
    async ({ on, key, others }) => {
      const lock = await acquireLock(on, key, { ttl: 10 });
      await others.delete(lock);
      const error = await assertRejects(() => lock.extend(), LockLostError);
      assertEquals(error.reason, "deleted");
      assertEquals(lock.signal.aborted, true);
    },
  );

  for (const how of ["take", "delete"] as const) {
    test(`withLock() rejects when others ${how} the lock`, async ({ on, key, others }) => {
      const error = await assertRejects(
        () => withLock(on, key, (lock) => others[how](lock)),
        LockLostError,
      );
      assertEquals(error.reason, how === "take" ? "taken" : "deleted");
      const bad = new Error("fn failed first");
      await others.release();
      const caught = await withLock(on, key, async (lock) => {
        await others[how](lock);
        throw bad;
      }).catch((error) => error);
      assertStrictEquals(caught, bad, "fn's outcome wins");
      assertInstanceOf(bad.cause, LockLostError);
    });
  }

  testOnFakeClock(
    "withLock() rejects when the lock expired before fn was done",
    async ({ on, key, pass }) => {
      const error = await assertRejects(
        () =>
          withLock(on, key, () => pass(400), {
            ttl: 0.4,
            autoExtend: false,
          }),
        LockLostError,
      );
      assertEquals(error.reason, "expired");
      await passUntil(pass, async () => {
        const lock = await acquireLock(on, key, { throwOnFail: false });
        return lock !== null && lock.release();
      });
    },
  );

  testOnFakeClock(
    "maxHoldMs ends a renewed hold and aborts its signal",
    async ({ on, key, pass }) => {
      const error = await assertRejects(
        () =>
          withLock(on, key, async ({ signal }) => {
            while (!signal.aborted) await pass(10);
          }, { ttl: 1, maxHoldMs: 1_050 }),
        LockLostError,
      );
      assertEquals(error.reason, "max-hold");
    },
  );

  testOptionalOnFakeClock(
    "the holder notices forceRelease() at its next renewal",
    async ({ on, key, pass }) => {
      assertEquals(await forceRelease(on, key), false);
      const lock = await acquireLock(on, key, { ttl: 2, autoExtend: true });
      const { signal } = lock;
      assertEquals(await forceRelease(on, key), true);
      const next = await acquireLock(on, key, { ttl: 10 });
      await passUntil(pass, () => Promise.resolve(signal.aborted));
      assertEquals(signal.reason.reason, "taken");
      assertEquals(await lock.release(), false);
      assertEquals(await next.release(), true);
    },
  );

  test("`await using` releases the lock, and throws if it was lost", async ({ on, key, others }) => {
    {
      await using lock = await acquireLock(on, key);
      lock.assertHeld();
    }
    {
      await using lock = await acquireLock(on, key, { throwOnFail: false });
      assert(lock !== null);
      await using second = await acquireLock(on, key, { throwOnFail: false });
      assertStrictEquals(second, null);
    }
    const error = await assertRejects(async () => {
      await using lock = await acquireLock(on, key);
      await others.delete(lock);
    }, LockLostError);
    assertEquals(error.reason, "deleted");
    // The runtime combines the two errors in a SuppressedError, so neither is hidden.
    const bad = new Error("the block failed");
    const both = await assertRejects(async () => {
      await using lock = await acquireLock(on, key);
      await others.delete(lock);
      throw bad;
    }) as Error & { error: unknown; suppressed: unknown };
    assertEquals(both.name, "SuppressedError");
    assertInstanceOf(both.error, LockLostError);
    assertStrictEquals(both.suppressed, bad);
  });
}
