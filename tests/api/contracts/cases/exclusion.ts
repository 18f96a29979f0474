/** Mutual exclusion, on any backend: a lock has at most one holder. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertMatch,
  assertNotEquals,
  assertRejects,
  assertStrictEquals,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  LockError,
  LockNotAcquiredError,
  withLock,
} from "@dreamer/utils/lock";
import type { LockSuite } from "../lock_suite.ts";
import { PATIENT, type Side, type WaitSuite } from "../wait_suite.ts";

/** Registers the cases with one client. */
export function lockCases({ test, testOnFakeClock }: LockSuite): void {
  test("acquireLock() acquires a free key, and release() frees it", async ({ on, key }) => {
    const lock = await acquireLock(on, key, { ttl: 30 });
    assertInstanceOf(lock, DistributedLock);
    assertEquals([lock.key, lock.keys], [key, [key]]);
    assertMatch(lock.owner, /^[0-9a-f]{32}@$/);
    assert(lock.isAcquired());
    assert(lock.remainingMs > 15_000 && lock.remainingMs <= 30_000 - 302);
    lock.assertHeld();
    assertFalse(lock.signal.aborted);
    assertEquals(await lock.release(), true);
    assertFalse(lock.isAcquired());
    assertEquals(lock.remainingMs, 0);
    assertFalse(lock.signal.aborted, "a release is no loss");
    const error = assertThrows(() => lock.assertHeld(), LockError);
    assertEquals(error.code, "LOCK_NOT_HELD");
    const next = await acquireLock(on, key);
    assertNotEquals(next.owner, lock.owner);
    await next.release();
  });

  test("a taken key is refused, with the caller's message", async ({ on, key }) => {
    const lock = await acquireLock(on, key, { ttl: 30 });
    const error = await assertRejects(
      () => acquireLock(on, key, { errorMessage: "Withdrawal in progress" }),
      LockNotAcquiredError,
    );
    assertEquals(error.message, "Withdrawal in progress");
    assertEquals([error.code, error.key], ["LOCK_NOT_ACQUIRED", key]);
    const { retryAfterMs } = error;
    assert(
      retryAfterMs === undefined || (retryAfterMs > 0 && retryAfterMs <= 1_000),
    );
    const { message } = await assertRejects(() => acquireLock(on, key), Error);
    const busy = "Operation in progress, please try again later";
    assertEquals(message, busy);
    assertStrictEquals(
      await acquireLock(on, key, { throwOnFail: false }),
      null,
    );
    assert(lock.isAcquired());
    await lock.release();
  });

  test(
    "withLock() holds the lock while fn runs, and returns its result",
    async ({ on, key }) => {
      const value = await withLock(on, key, async (lock) => {
        assert(lock.isAcquired());
        await assertRejects(() => withLock(on, key, () => 0), LockError);
        return "done";
      });
      assertEquals(value, "done");
      assertEquals(await withLock(on, key, () => 7), 7);
    },
  );

  testOnFakeClock(
    "withLock() renews for as long as fn takes",
    async ({ on, key, pass }) => {
      const value = await withLock(on, key, async (lock) => {
        for (let i = 0; i < 12; i++) {
          await pass(90);
          lock.assertHeld();
          assertStrictEquals(
            await acquireLock(on, key, { throwOnFail: false }),
            null,
          );
        }
        return "done";
      }, { ttl: 1 });
      assertEquals(value, "done");
    },
  );

  testOnFakeClock(
    "extend() keeps a lock past the ttl that it was acquired for",
    async ({ on, key, pass }) => {
      const lock = await acquireLock(on, key, { ttl: 0.8 });
      const { signal } = lock;
      await lock.extend(30);
      await pass(900);
      assertFalse(signal.aborted);
      assert(lock.isAcquired());
      assertStrictEquals(
        await acquireLock(on, key, { throwOnFail: false }),
        null,
      );
      assertEquals(await lock.release(), true);
    },
  );

  test("any string works as a key", async ({ on }) => {
    const keys = [
      "a b",
      "{}",
      "a{b",
      "{a}b{c}",
      "ключ:鍵:🔑",
      "x".repeat(5_000),
    ];
    for (const key of [...keys, "\r\n$3\r\n", "\0"]) {
      await withLock(on, key, async () => {
        await assertRejects(() => acquireLock(on, key), LockNotAcquiredError);
      });
    }
  });

  test(
    "concurrent callers hold the lock one at a time",
    async ({ on, key }) => {
      let inside = 0;
      let turns = 0;
      const compete = async () => {
        for (let mine = 0; mine < 5;) {
          const done = await withLock(on, key, async (lock) => {
            assertEquals(++inside, 1);
            await Promise.resolve();
            lock.assertHeld();
            inside--;
            return true;
          }, { throwOnFail: false });
          if (done) mine++, turns++;
        }
      };
      await Promise.all(Array.from({ length: 8 }, compete));
      assertEquals(turns, 40);
    },
  );
}

/** Registers the cases with waiters. */
export function waitCases({ way, hasQueue, test, soon }: WaitSuite): void {
  test(
    "a key and the same key in braces are separate locks",
    async (world) => {
      const { here, there, key, hold, wait, served } = world;
      const braced = `{${key}}`;
      const acquire = ({ on, options }: Side) =>
        acquireLock(on, braced, {
          ...PATIENT,
          ...options,
          throwOnFail: true,
        });
      const [plain, other] = [await hold(), await acquire(here)];
      const next = acquire(there);
      if (hasQueue) {
        await soon(
          world,
          "one is in the queue",
          async () => (await inspectLock(here.on, braced)).waiting === 1,
        );
      }
      assertEquals(await plain.release(), true);
      assertEquals((await inspectLock(here.on, key)).held, false);
      await (await served(wait(there))).release();
      assert(other.isAcquired());
      assertEquals(await other.release(), true);
      assertEquals(await (await served(next)).release(), true);
    },
  );

  test("a waiter gets the lock only after its release", async (it) => {
    const { wait, hold, here, there, served, untilQueued, key } = it;
    const holder = await hold();
    let isServed = false;
    const waiting = wait(there);
    waiting.then(() => isServed = true, () => {});
    await untilQueued(key, 1);
    assertFalse(isServed, "served while it was held");
    assertEquals(await holder.release(), true);
    const lock = await served(waiting);
    assert(lock.isAcquired());
    assertFalse(holder.isAcquired());
    assertFalse(lock.signal.aborted);
    const refused = await acquireLock(here.on, key, { throwOnFail: false });
    assertStrictEquals(refused, null);
    await lock.extend();
    assert(lock.remainingMs > 30_000);
    assertEquals(await lock.release(), true);
  });

  test(
    "waiters of two clients are all served, one at a time",
    async (it) => {
      const { here, there, served, key } = it;
      const rounds = { notified: 20, polling: 4, "no queue": 2 }[way];
      let inside = 0;
      let done = 0;
      let overlaps = 0;
      const work = async (side: Side, localTurns: number) => {
        for (let round = 0; round < rounds; round++) {
          await withLock(side.on, key, async (lock) => {
            if (++inside !== 1) overlaps++;
            await Promise.resolve();
            if (round % 5 === 0) {
              await new Promise((resolve) => setTimeout(resolve));
            }
            lock.assertHeld();
            inside--;
            done++;
          }, { ...PATIENT, localTurns, ...side.options });
        }
      };
      await served(Promise.all(
        Array.from(
          { length: 10 },
          (_, i) => work(i % 2 ? here : there, [16, 0, 2][i % 3]),
        ),
      ));
      assertEquals([overlaps, done], [0, 10 * rounds]);
    },
  );
}
