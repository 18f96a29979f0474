/** What was true of one hold does not reach the next. */
import { assert, assertEquals, assertRejects, assertThrows } from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  forceRelease,
  inspectLock,
  lead,
  LockBackendError,
  LockLostError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Lock } from "@dreamer/utils/lock/upstash";
import { pause } from "../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

test("a Lock of @upstash/lock is FREE after it has passed to the next of its process", async () => {
  const redis = memory({ clock: new FakeClock() });
  const holder = await acquireLock(redis, "k");
  const [a, b] = [0, 1].map(() => new Lock({ id: "k", redis }));
  const both = Promise.all([a.acquire().then(() => a.release()), b.acquire()]);
  await settle();
  await holder.release();
  await both;
  assertEquals([await a.getStatus(), await b.getStatus()], [
    "FREE",
    "ACQUIRED",
  ]);
});

test("withLock() releases a lock that was handed over, and acquired again", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  await withLock(on, "k", async (lock) => {
    await (await DistributedLock.resume(on, lock.toJSON())).release();
    await clock.advance(100);
    assert(await lock.acquire());
  });
  assertEquals((await inspectLock(on, "k")).held, false);
});

test("a RedisMutex acquires several resources again after one was taken for a while", async () => {
  const clock = new FakeClock();
  const mutex = new RedisMutex({ client: memory({ clock }), lockTimeout: 200 });
  const both = await mutex.lock(["a", "b"]);
  await clock.advance(250);
  const other = await mutex.lock("b");
  const extend = () => both.extend().then(() => "held", ({ name }) => name);
  assertEquals(await extend(), "LOCKED");
  await other.unlock();
  assertEquals(await extend(), "held");
});

test("acquire() keeps a lock that is uncertain as the wall clock was set", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await acquireLock(on, "k");
  const next = acquireLock(on, "k", { waitMs: 60_000 });
  await clock.advance(100);
  clock.stepWall(3_600_000);
  assertEquals(await lock.acquire(), true);
  assertEquals(await lock.release(), true);
  await (await next).release();
});

test("a Lock of @upstash/lock is extended after the wall clock was set", async () => {
  const clock = new FakeClock();
  const lock = new Lock({ id: "k", redis: memory({ clock }) });
  assert(await lock.acquire());
  clock.stepWall(3_600_000);
  assertEquals(await lock.extend(1_000), true);
});

/** A backend that takes 10 ms for each attempt. */
function distant() {
  const clock = new FakeClock();
  const on = memory({ clock });
  const tryAcquire = on.tryAcquire.bind(on);
  on.tryAcquire = (claim) => pause(clock, 10).then(() => tryAcquire(claim));
  return { clock, on };
}

for (const fails of [false, true]) {
  test(`withLock() releases what its function is acquiring as it ${fails ? "fails" : "ends"}`, async () => {
    const { clock, on } = distant();
    const ended = withLock(on, "k", async (lock) => {
      await lock.release();
      void lock.acquire();
      if (fails) throw new Error("a fault");
    }).then(() => false, () => true);
    await clock.advance(100);
    assertEquals(await ended, fails);
    assertEquals((await inspectLock(on, "k")).held, false);
  });
}

test("the signal of several keys is that of the new hold, also if it was read before", async () => {
  const { clock, on } = distant();
  const lock = await acquireLock(on, ["a", "b"], { ttl: 1 });
  await clock.advance(2_000);
  const acquiring = lock.acquire();
  await clock.advance(15);
  assert(lock.signal.aborted, "the second key is still missing");
  await clock.advance(15);
  assertEquals([await acquiring, lock.signal.aborted], [true, false]);
  await lock.release();
});

test("a leader that has acquired its lock again steps down", async () => {
  for (const abortsFirst of [false, true]) {
    const shutdown = new AbortController();
    const on = memory({ clock: new FakeClock() });
    const wasTold = await lead(on, "k", async (lock) => {
      await lock.release();
      if (abortsFirst) shutdown.abort();
      assert(await lock.acquire());
      shutdown.abort();
      return lock.signal.aborted;
    }, { signal: shutdown.signal });
    assertEquals(wasTold, true);
  }
});

test("once() does not let callers wait for a run that has lost its second hold", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const first = assertRejects(() =>
    once(on, "k", async (lock) => {
      await lock.release();
      await lock.acquire();
      await forceRelease(on, "k");
      await pause(clock, 5_000);
    }, { ttl: 1 })
  );
  await clock.advance(2_000);
  const second = once(on, "k", () => "ran", { ttl: 1 });
  await clock.advance(4_000);
  await first;
  assertEquals(await second, "ran");
});

for (const end of ["release", Symbol.asyncDispose] as const) {
  test(`${end === "release" ? "a release" : "the end of a block"} that has timed out does not free the next hold`, async () => {
    const clock = new FakeClock();
    const on: Backend = Object.assign(memory({ clock }), { isLocal: false });
    const lock = new DistributedLock(on, "k", "owner", 60);
    const tryAcquire = on.tryAcquire.bind(on);
    on.tryAcquire = (claim) =>
      pause(clock, 12_000).then(() => tryAcquire(claim));
    const next = lock.acquire().catch(() => lock[end]()).catch(() => {})
      .then(() => lock.acquire());
    await clock.advance(13_000);
    assertEquals([await next, (await inspectLock(on, "k")).held], [true, true]);
    await lock.release();
  });
}

test("a release that fails late does not free the next hold", async () => {
  const clock = new FakeClock();
  const on: Backend = Object.assign(memory({ clock }), { isLocal: false });
  const lock = await acquireLock(on, "k", { ttl: 3 });
  const { release } = on;
  on.release = async () => {
    on.release = release;
    await pause(clock, 5_000);
    throw new LockBackendError("k", "the connection broke");
  };
  const next = lock.release().then(() => pause(clock, 100)).then(() =>
    lock.acquire()
  );
  await clock.advance(5_500);
  assertEquals([await next, (await inspectLock(on, "k")).held], [true, true]);
  await lock.release();
});

test("an acquire() that fails does not hide a loss", async () => {
  const on = memory({ clock: new FakeClock() });
  let wasTold = false;
  await assertRejects(() =>
    withLock(on, ["a", "b"], async (lock) => {
      await forceRelease(on, "a");
      await lock.extend().catch(() => {});
      await lock.release();
      await acquireLock(on, "b");
      wasTold = !await lock.acquire() && lock.signal.aborted;
    }), LockLostError);
  assert(wasTold);
});

test("releaseAll() during resume() releases all keys", async () => {
  const on = memory({ clock: new FakeClock() });
  const json = JSON.stringify(await acquireLock(on, ["a", "b"]));
  const resuming = assertRejects(() => DistributedLock.resume(on, json));
  await Promise.all([releaseAll(on), resuming]);
  await settle();
  for (const key of "ab") {
    assertEquals((await inspectLock(on, key)).held, false);
  }
});

test("an acquire() that fails leaves the token and the loss of the last hold", async () => {
  const on = memory({ clock: new FakeClock() });
  const lock = await acquireLock(on, ["a", "b"], { fencing: true });
  const tokens = lock.fencingTokens;
  await forceRelease(on, "b");
  await acquireLock(on, "b");
  await assertRejects(() => lock.extend(), LockLostError);
  assertEquals([await lock.acquire(), lock.fencingTokens], [false, tokens]);
  assertThrows(() => lock.assertHeld(), LockLostError);
  await assertRejects(() => lock.extend(), LockLostError);
});

test("an acquire() that fails does not hide that nobody has resumed the lock", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const ended = assertRejects(() =>
    withLock(on, ["a", "b"], async (lock) => {
      lock.toJSON();
      await forceRelease(on, "a");
      assertEquals(await lock.acquire(), false);
    }), LockLostError);
  await clock.advance(6_000);
  await ended;
});

test("the end of a block that waits for a release does not free the next hold", async () => {
  const clock = new FakeClock();
  const on: Backend = Object.assign(memory({ clock }), { isLocal: false });
  const lock = await acquireLock(on, "k", { ttl: 3 });
  const { release } = on;
  on.release = () => (on.release = release, new Promise(() => {}));
  await Promise.all([lock.release(), clock.advance(4_000)]);
  const disposed = lock[Symbol.asyncDispose]().then(() => {}, () => {});
  const next = pause(clock, 1_000).then(() => lock.acquire());
  await clock.advance(3_500);
  await disposed;
  assertEquals([await next, (await inspectLock(on, "k")).held], [true, true]);
  await lock.release();
});

test("the end of a block yields to a later acquire()", async () => {
  const { clock, on } = distant();
  const lock = new DistributedLock(on, "k", "owner", 60);
  const all = [lock.acquire(), lock[Symbol.asyncDispose](), lock.acquire()];
  await clock.advance(100);
  assertEquals([await all[2], lock.isAcquired()], [true, true]);
  await lock.release();
});

test("resume() rejects if one key is lost before the other is resumed", async () => {
  const clock = new FakeClock();
  const on: Backend = memory({ clock });
  const lock = await acquireLock(on, ["a", "b"], { ttl: 3, autoExtend: true });
  const inquire = on.inquire.bind(on);
  on.inquire = async (claim) => {
    if (claim.key === "b") {
      await pause(clock, 10);
      await forceRelease(on, "a");
      await pause(clock, 1_100);
    }
    return await inquire(claim);
  };
  const resuming = DistributedLock.resume(on, lock.toJSON());
  const refused = assertRejects(() => resuming, LockLostError);
  await clock.advance(2_000);
  await refused;
  assertEquals((await inspectLock(on, "b")).held, false);
});

test("the end of a block tells of a loss if a later acquire() is refused", async () => {
  const { clock, on } = distant();
  const lock = await acquireLock(on, ["a", "b"], { ttl: 1 });
  await clock.advance(2_000);
  await acquireLock(on, ["a", "b"]);
  const all = Promise.all([
    lock.acquire(),
    assertRejects(async () => await lock[Symbol.asyncDispose](), LockLostError),
    lock.acquire(),
  ]);
  await clock.advance(100);
  await all;
});

test("the first key is not renewed for ever if the next has no answer", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await acquireLock(on, ["a", "b"], { ttl: 1, autoExtend: true });
  await lock.release();
  assert(await lock.acquire());
  await clock.advance(3_000);
  assert(await lock.release());
  const tryAcquire = on.tryAcquire.bind(on);
  on.tryAcquire = (claim) =>
    claim.key === "a" ? tryAcquire(claim) : new Promise(() => {});
  lock.acquire().catch(() => {});
  await clock.advance(3_000);
  assertEquals((await inspectLock(on, "a")).held, false);
});

test("the first key is renewed while the others are acquired again", async () => {
  const { clock, on } = distant();
  const keys = Array.from({ length: 40 }, (_, i) => `k${i}`);
  const lock = await acquireLock(on, keys, { ttl: 0.3, autoExtend: true });
  await lock.release();
  const acquiring = lock.acquire().catch(() => lock.acquire());
  await clock.advance(1_000);
  assertEquals([await acquiring, await lock.release()], [true, true]);
});

test("the release for an owner of another process does not free the next hold", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const release = on.release.bind(on);
  on.release = (hold) => pause(clock, 10).then(() => release(hold));
  const lock = new DistributedLock(on, "k", "mine", 30);
  const both = Promise.all([lock.release(), lock.acquire()]);
  await clock.advance(100);
  assertEquals(await both, [false, true]);
  assertEquals((await inspectLock(on, "k")).held, true);
});

test("a grant that came late, and could not be given back, is released before the next attempt", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  Object.defineProperty(on, "isLocal", { value: false });
  const [tryAcquire, release] = [on.tryAcquire.bind(on), on.release.bind(on)];
  const refusal = new LockBackendError("k", "failed", undefined, "NOREPLICAS");
  let attempts = 0;
  on.tryAcquire = (claim) =>
    attempts++ === 0
      ? pause(clock, 6_000).then(() => tryAcquire(claim))
      : Promise.reject(refusal);
  on.release = () => Promise.reject(refusal);
  // As that of a server, which the next attempt calls off.
  on.discard = () => {};
  const lock = new DistributedLock(on, "k", "mine", 60);
  const first = assertRejects(() => lock.acquire(), LockBackendError);
  await clock.advance(7_000);
  await first;
  on.release = release;
  await assertRejects(() => lock.acquire(), LockBackendError);
  assertEquals((await inspectLock(on, "k")).held, false);
});
