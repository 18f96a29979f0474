/** The results and options of the basic functions, on any backend. */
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
  DistributedLock,
  inspectLock,
  listLocks,
  LockError,
  LockLostError,
  LockNotAcquiredError,
  withLock,
} from "@dreamer/utils/lock";
import type { LockSuite } from "../lock_suite.ts";
import { PATIENT, type WaitSuite } from "../wait_suite.ts";

/** Registers the cases with one client. */
export function lockCases(
  { name, test, testOptional, testOptionalOnFakeClock }: LockSuite,
): void {
  testOptional(
    "the label is stored for as long as the lock is held",
    async ({ on, key }) => {
      const label = "web-3: Grüße, 你好:7";
      const lock = await acquireLock(on, key, { label });
      assertEquals((await inspectLock(on, key)).label, label);
      assertEquals(await lock.release(), true);
      assertEquals((await inspectLock(on, key)).label, undefined);
    },
  );

  test(
    "withLock() with throwOnFail: false returns null when the key is taken",
    async ({ on, key }) => {
      const lock = await acquireLock(on, key);
      let ran = false;
      const value = await withLock(on, key, () => (ran = true), {
        throwOnFail: false,
      });
      assertStrictEquals(value, null);
      assertFalse(ran);
      await lock.release();
    },
  );

  test("withLock() calls ifTaken instead of fn when the key is taken", async ({ on, key }) => {
    const lock = await acquireLock(on, key);
    const value = await withLock(on, key, () => "ran", {
      ifTaken: (taken) => Promise.resolve(taken),
      errorMessage: "Busy",
      throwOnFail: false,
    });
    assertInstanceOf(value, LockNotAcquiredError);
    assertEquals([value.message, value.key], ["Busy", key]);
    const bad = new TypeError("bad");
    const caught = await withLock(on, key, () => "ran", {
      ifTaken: () => Promise.reject(bad),
    }).catch((error) => error);
    assertStrictEquals(caught, bad);
    await lock.release();
    // Nothing that fn returns or throws counts as a refusal, even if it looks like one.
    const ifTaken = () => "taken";
    assertEquals(await withLock(on, key, () => null, { ifTaken }), null);
    const thrown = await withLock(on, key, () => Promise.reject(value), {
      ifTaken,
    }).catch((error) => error);
    assertStrictEquals(thrown, value);
  });

  test("withLock() lets fn release the lock", async ({ on, key }) => {
    assertEquals(await withLock(on, key, (lock) => lock.release()), true);
  });

  testOptionalOnFakeClock(
    "resume() continues a hold that handOver() handed over",
    async ({ on, key, others, pass }) => {
      const lock = await acquireLock(on, key, {
        ttl: 1,
        autoExtend: true,
        fencing: true,
        label: "moved",
      });
      const { fencingToken } = lock;
      const json = JSON.stringify(lock.handOver());
      assertFalse(lock.isAcquired());
      assert(
        lock.signal.reason instanceof LockError,
        "the signal did not abort",
      );
      assertEquals(await lock.release(), false);
      assertThrows(() => lock.handOver(), LockError, "handed over");
      const resumed = await DistributedLock.resume(on, json);
      assertEquals(resumed.fencingToken, fencingToken);
      await assertRejects(
        () => DistributedLock.resume(on, json),
        LockLostError,
        "someone else holds it",
      );
      for (let i = 0; i < 12; i++) {
        await pass(90);
        resumed.assertHeld();
      }
      await others.take(resumed);
      const taken = await assertRejects(
        () => DistributedLock.resume(on, json),
        LockLostError,
      );
      assertEquals(taken.reason, "taken");
      await others.release();
      const gone = await assertRejects(
        () => DistributedLock.resume(on, json),
        LockLostError,
      );
      assertEquals(gone.reason, "expired");
      await resumed.release();
    },
  );

  testOptional(
    "inspectLock() reports everything but the owner",
    async ({ on, key, pass }) => {
      assertEquals((await inspectLock(on, key)).held, false);
      const lock = await acquireLock(on, key, {
        ttl: 30,
        label: "me",
        fencing: true,
      });
      await pass(20);
      const info = await inspectLock(on, key);
      assertEquals(info.key, key);
      assertEquals([info.held, info.label], [true, "me"]);
      // The mock's TIME takes its seconds and its microseconds from different clocks.
      if (name !== "ioredis-mock") {
        assert(
          info.heldMs! >= 19 && info.heldMs! < 15_000,
          `${info.heldMs} ms`,
        );
      }
      assertEquals(info.isForeign, undefined);
      assertEquals(info.fencingToken, lock.fencingToken);
      assert(info.remainingMs! > 15_000 && info.remainingMs! <= 30_000);
      assertFalse(JSON.stringify(info).includes(lock.owner.slice(0, 32)));
      await lock.release();
      assertEquals((await inspectLock(on, key)).held, false);
    },
  );

  // These two clients may be test doubles, which can treat any script as if it were a release.
  if (name !== "minimal" && name !== "ioredis-mock") {
    testOptional(
      "inspectLock() reports the age and the lease of a hold",
      async ({ on, key, pass }) => {
        const lock = await acquireLock(on, key, { ttl: 20, autoExtend: true });
        const assertAge = async (ms: number) => {
          const { heldMs, ...info } = await inspectLock(on, key);
          assert(heldMs! >= ms - 3 && heldMs! < 15_000, `${heldMs} ms`);
          assertEquals([info.leaseMs, info.autoExtend], [20_000, true]);
        };
        await pass(30);
        await assertAge(30);
        await lock.release();
      },
    );
  }

  if (name !== "minimal") {
    testOptional(
      "listLocks() lists each matching lock once, and no others",
      async ({ on, key }) => {
        const names = Array.from({ length: 30 }, (_, i) => `${key}:list:${i}`);
        const locks = await Promise.all(
          names.map((name) =>
            acquireLock(on, name, { fencing: true, label: name })
          ),
        );
        await using _ = await acquireLock(on, `${key}:other`);
        const listed: string[] = [];
        for await (const info of listLocks(on, `${key}:list:*`)) {
          assertEquals(info.label, info.key);
          listed.push(info.key);
        }
        assertEquals(listed.sort(), names.sort());
        await Promise.all(locks.map((lock) => lock.release()));
      },
    );
  }
}

/** Registers the cases with waiters. */
export function waitCases({ way, test }: WaitSuite): void {
  test(
    "a call with waitMs acquires a free key",
    async ({ wait, here, served }) => {
      const lock = await served(wait(here));
      assert(lock.isAcquired());
      lock.assertHeld();
      assert(lock.remainingMs > 0 && lock.remainingMs <= 60_000 - 602);
      assertEquals(await lock.release(), true);
    },
  );

  test("withLock() waits, and then settles like fn", async (it) => {
    const { hold, here, there, served, untilQueued, key } = it;
    const holder = await hold();
    const second = withLock(there.on, key, (lock) => {
      lock.assertHeld();
      return "done";
    }, { ...PATIENT, ...there.options });
    const third = withLock(here.on, key, () => {
      throw new Error("of fn");
    }, { ...PATIENT, ...here.options });
    third.catch(() => {});
    await untilQueued(key, 2);
    await holder.release();
    assertEquals(await served(second), "done");
    await assertRejects(() => served(third), Error, "of fn");
  });

  test("each waiter keeps its own label", async (it) => {
    const { wait, hold, here, served, untilQueued, key } = it;
    const holder = await hold({ label: "first" });
    const labels = ["x", "y", undefined, "x", "y", undefined];
    const all = labels.map(async (label) => {
      const lock = await wait(here, { label });
      const info = await inspectLock(here.on, key);
      await lock.release();
      return [info.held, info.label];
    });
    await untilQueued(key, 3);
    const info = await inspectLock(here.on, key);
    assertEquals(info.label, "first");
    if (way !== "no queue") {
      assertEquals(info.waiting, 3);
      const queued = info.line!.map(({ label }) => label);
      assertEquals(queued.sort(), ["x", "y", undefined]);
      for (const { waitedMs } of info.line!) {
        assert(waitedMs >= 0 && waitedMs < 45_000, `${waitedMs} ms`);
      }
    }
    await holder.release();
    assertEquals(
      await served(Promise.all(all)),
      labels.map((label) => [true, label]),
    );
  });
}
