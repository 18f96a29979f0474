/** Extension, drift and release of the locks of a `Redlock`. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertRejects,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  inspectLock,
  LockError,
  LockLostError,
} from "@dreamer/utils/lock";
import { connectTo, memory } from "@dreamer/utils/lock/memory";
import {
  RedisConnectionError,
  Redlock,
  RedlockInstance,
} from "@dreamer/utils/lock/redlock";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { stub } from "../../../support/stub.ts";
import { test } from "../../../support/test.ts";

/** Options for a single attempt. */
const ONCE = { maxRetryAttempts: 0 };

/** Counts the extensions of `backend`. */
function watchful(backend: Backend) {
  const it = { backend, extensions: 0 };
  const extend = backend.extend.bind(backend);
  backend.extend = (claims) => {
    it.extensions++;
    return extend(claims);
  };
  return it;
}

test("withLock() outlives its ttl on memory()", async () => {
  const clock = new FakeClock();
  const redlock = new Redlock([memory({ clock })], ONCE);
  let finish = () => {};
  const done = redlock.withLock(
    "long",
    1_000,
    () => new Promise<number>((resolve) => finish = () => resolve(42)),
  );
  await clock.advance(10_000);
  assertEquals(await redlock.acquire("long", 1_000), null);
  finish();
  assertEquals(await done, 42);
  assertEquals(clock.pending, 0);
});

test("auto-extension keeps a lock with about three renewals per lease", async () => {
  const clock = new FakeClock();
  const it = watchful(memory({ clock }));
  const lock = await new Redlock([it.backend]).acquire("kept", 1_000);
  // The default threshold equals this ttl. Repeated calls must not add renewals.
  for (let i = 0; i < 5; i++) lock!.startAutoExtension();
  await clock.advance(10_000);
  assert(lock!.isValid);
  assert(it.extensions >= 29 && it.extensions <= 32, `${it.extensions}`);
  lock!.stopAutoExtension();
  await clock.advance(400);
  assert(lock!.isValid);
  await clock.advance(600);
  assert(!lock!.isValid);
  assertEquals(await lock!.release(), false);
  assertEquals(clock.pending, 0);
});

test("a lock is extended when only the threshold remains of its lease", async () => {
  const clock = new FakeClock();
  const it = watchful(memory({ clock }));
  const automaticExtensionThreshold = 9_000;
  const redlock = new Redlock([it.backend], { automaticExtensionThreshold });
  const lock = await redlock.acquire("early", 10_000);
  lock!.startAutoExtension(8_000);
  await clock.advance(1_900);
  assertEquals(it.extensions, 0);
  await clock.advance(200);
  assertEquals(it.extensions, 1);
  await lock!.release();
  for (
    const [options, afterMs] of [
      [{}, 1_000],
      [{ extensionThresholdMs: 7_000 }, 3_000],
    ] as const
  ) {
    it.extensions = 0;
    let finish = () => {};
    const work = () => new Promise<void>((resolve) => finish = resolve);
    const done = redlock.withLock("early", 10_000, work, options);
    await clock.advance(afterMs - 100);
    assertEquals(it.extensions, 0);
    await clock.advance(200);
    assertEquals(it.extensions, 1);
    finish();
    await done;
  }
  // Even a threshold above the ttl leaves a pause between renewals.
  const other = await redlock.acquire("early", 1_000);
  it.extensions = 0;
  other!.startAutoExtension(5_000);
  await clock.advance(10_000);
  assert(it.extensions <= 100, `${it.extensions}`);
  await other!.release();
  assertEquals(clock.pending, 0);
});

test("a second startAutoExtension() changes nothing, unless it was stopped", async () => {
  const clock = new FakeClock();
  const it = watchful(memory({ clock }));
  const lock = (await new Redlock([it.backend]).acquire("twice", 10_000))!;
  lock.startAutoExtension(9_000);
  lock.startAutoExtension();
  await clock.advance(2_500);
  assertEquals(it.extensions, 2);
  lock.stopAutoExtension();
  lock.startAutoExtension();
  await clock.advance(4_000);
  assertEquals(it.extensions, 3);
  await lock.release();
});

test("auto-extension can start late, and stops at the release", async () => {
  const clock = new FakeClock();
  const it = watchful(memory({ clock }));
  const lock = await new Redlock([it.backend]).acquire("late", 1_000);
  await clock.advance(900);
  lock!.startAutoExtension(100);
  await clock.advance(3_000);
  assert(lock!.isValid);
  assertEquals(await lock!.release(), true);
  const { extensions } = it;
  await clock.advance(3_000);
  assertEquals(it.extensions, extensions);
  assertEquals(clock.pending, 0);
});

test("auto-extension renews every key of a lock", async () => {
  const clock = new FakeClock();
  const redlock = new Redlock([memory({ clock })]);
  const lock = await redlock.acquire(["a", "b"], 1_000);
  lock!.startAutoExtension();
  await clock.advance(5_000);
  assert(lock!.isValid);
  lock!.stopAutoExtension();
  await clock.advance(1_000);
  assert(!lock!.isValid);
  assertEquals(clock.pending, 0);
});

test("failed renewals abort the signal before the lease expires", async () => {
  const clock = new FakeClock();
  const on = connectTo(memory({ clock }));
  const lock = await new Redlock([on]).acquire("told", 1_000);
  lock!.startAutoExtension();
  let reason: unknown;
  const { signal } = lock!;
  signal.addEventListener("abort", () => reason = signal.reason);
  await clock.advance(3_000);
  assertEquals(reason, undefined);
  on.goOffline();
  await clock.advance(1_000); // No one else can acquire the lock before then.
  assertInstanceOf(reason, LockLostError);
  assertEquals([lock!.isValid, lock!.isExpired], [false, true]);
  await lock!.release();
  on.goOnline();
  assertEquals(clock.pending, 0);
});

test("a failed release() can be retried", async () => {
  const on = connectTo(memory());
  const redlock = new Redlock([on], ONCE);
  const lock = await redlock.acquire("repeat", 30_000);
  on.goOffline();
  assertEquals(await lock!.release(), false);
  assertEquals([lock!.isReleased, lock!.isValid], [false, false]);
  assertEquals(await lock!.release(), false);
  on.goOnline();
  assertEquals(await lock!.release(), true);
  assertEquals([lock!.isReleased, await lock!.release()], [true, true]);
  const next = await redlock.acquire("repeat", 1_000);
  assertEquals(await next?.release(), true);
});

test("a lock that is not held can't be extended", async () => {
  const on = connectTo(memory());
  const redlock = new Redlock([on], ONCE);
  const lock = await redlock.acquire("left", 30_000);
  on.goOffline();
  const releasing = lock!.release();
  const both = async () => {
    const what = "start auto-extension on a released lock";
    const extending = lock!.extend();
    const start = () => lock!.startAutoExtension();
    assertThrows(start, LockError, `Cannot ${what}`);
    const text = "Cannot extend a released lock";
    await assertRejects(() => extending, LockError, text);
  };
  await both();
  assertEquals(await releasing, false);
  // After the failed release, the lock is neither released nor held.
  assertEquals(await lock!.extend(), false);
  const error = assertThrows(() => lock!.startAutoExtension(), LockError);
  assertEquals(error.code, "LOCK_NOT_HELD");
  on.goOnline();
  assertEquals(await lock!.release(), true);
  await both();
});

test("extend() rejects if the lock is released meanwhile", async () => {
  const lock = await new Redlock([memory()], ONCE).acquire("both", 30_000);
  const extending = lock!.extend();
  const releasing = lock!.release();
  const error = await assertRejects(() => extending, LockError);
  assertEquals(error.message, "Cannot extend a released lock");
  assertEquals(await releasing, true);
});

test("startAutoExtension() throws for a lost lock", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await new Redlock([on], ONCE).acquire("lost", 1_000);
  await clock.advance(1_100);
  assertThrows(() => lock!.startAutoExtension(), LockLostError);
  assertEquals(await lock!.extend(), false);
  await lock!.release();
});

test("extend() rejects if the server is down", async () => {
  const on = connectTo(memory());
  const lock = await new Redlock([on]).acquire("extend", 30_000);
  on.goOffline();
  const error = await assertRejects(() => lock!.extend(), RedisConnectionError);
  assert(error.message.startsWith("Redis operation 'extend' failed: "));
  assert(lock!.isValid);
  on.goOnline();
  assertEquals(await lock!.release(), true);
});

test("driftFactor shortens the validity, also after extend()", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const redlock = new Redlock([on], { driftFactor: 0.1 });
  const lock = await redlock.acquire("drift", 10_000);
  await clock.advance(8_990);
  assert(lock!.isValid);
  await clock.advance(10);
  assert(!lock!.isValid);
  assert((await inspectLock(on, "drift")).held);
  await lock!.release();
  const again = await redlock.acquire("drift", 5_000);
  assert(await again!.extend(20_000));
  await clock.advance(17_990);
  assert(again!.isValid);
  await clock.advance(10);
  assert(!again!.isValid);
  await again!.release();
});

test("expirationTime keeps its last value after release()", async () => {
  const lock = await new Redlock([memory()], ONCE).acquire("k", 5_000);
  await lock!.extend(60_000);
  assertEquals(await lock!.release(), true);
  assert(lock!.expirationTime.getTime() > Date.now() + 50_000);
});

test("a release that succeeds after its timeout is not reported as a loss", async () => {
  const clock = new FakeClock();
  const on = stub(memory({ clock }), { isLocal: false });
  const lock = new RedlockInstance(await acquireLock(on, "k", { ttl: 600 }));
  const release = on.release.bind(on);
  on.release = (hold) =>
    new Promise<void>((done) => clock.setTimer(done, 6_000)).then(() =>
      release(hold)
    );
  const first = lock.release();
  await clock.advance(7_000);
  assertEquals([await first, await lock.release()], [false, true]);
});
