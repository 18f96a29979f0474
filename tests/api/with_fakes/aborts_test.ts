/**
 * Signals cancel calls. This includes those of the `abort-controller` polyfill, which have no
 * `reason` or `throwIfAborted()`.
 */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  inspectLock,
  type LockTarget,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { redlock } from "@dreamer/utils/lock/redlock";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { testInFakeTime } from "../../support/time/fake_time.ts";
import { test } from "../../support/test.ts";

const stop = new Error("stop");

test("a call whose signal has already aborted acquires nothing", async () => {
  const on = memory();
  const signal = AbortSignal.abort(stop);
  for (const key of ["a", ["a", "b"]]) {
    for (const waitMs of [0, 1_000, Infinity]) {
      const taking = acquireLock(on, key, { waitMs, signal });
      assertEquals(await taking.catch((error) => error), stop);
    }
  }
  assertEquals((await inspectLock(on, "a")).held, false);
});

testInFakeTime(
  "a signal cancels a call while its client is being probed",
  async () => {
    const double = {
      set: () => Promise.resolve(null),
      get: () => Promise.resolve("another"),
      del: () => Promise.resolve(0),
      eval: () => new Promise(() => {}),
    };
    const call = new AbortController();
    const options = { waitMs: Infinity, signal: call.signal };
    const waiting = assertRejects(() => acquireLock(double, "k", options));
    await settle();
    call.abort(stop);
    assertEquals(await waiting, stop);
  },
);

test("a signal that many calls share has one listener, and none after they finish", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const shutDown = new AbortController();
  const { signal } = shutDown;
  let listeners = 0;
  let most = 0;
  const { addEventListener, removeEventListener } = signal;
  signal.addEventListener = (...args: unknown[]) => {
    most = Math.max(most, ++listeners);
    Reflect.apply(addEventListener, signal, args);
  };
  signal.removeEventListener = (...args: unknown[]) => {
    listeners--;
    Reflect.apply(removeEventListener, signal, args);
  };
  const waitAll = (waitMs: number) =>
    Array.from({ length: 12 }, async (_, i) => {
      const options = { waitMs, signal, localTurns: i % 2 };
      const lock = await acquireLock(on, "k", options);
      await lock.release();
    });
  await Promise.all(waitAll(1_000));
  assertEquals([most, listeners], [1, 0]);
  await acquireLock(on, "k", { signal });
  assertEquals([most, listeners], [1, 0]);
  // The same goes for several keys, and for a quorum, which makes repeated attempts.
  await (await acquireLock(on, ["l", "m"], { waitMs: 1_000, signal }))
    .release();
  const quorum = redlock([1, 2, 3].map(() => memory({ clock })));
  await (await acquireLock(quorum, "k", { waitMs: 1_000, signal })).release();
  assertEquals([most, listeners], [1, 0]);
  const outcomes = Promise.allSettled(waitAll(60_000));
  await settle();
  shutDown.abort(stop);
  const reasons = (await outcomes).map((it) =>
    it.status === "rejected" ? it.reason : it
  );
  assertEquals(reasons, Array(12).fill(stop));
  assertEquals(most, 1);
});

function polyfill() {
  const target = Object.assign(new EventTarget(), { aborted: false });
  const abort = () => {
    target.aborted = true;
    target.dispatchEvent(new Event("abort"));
  };
  return { signal: target as unknown as AbortSignal, abort };
}

async function assertAborted(call: Promise<unknown>) {
  const error = await assertRejects(() => call);
  assertEquals((error as Error).name, "AbortError");
}

const waitMs = 60_000;
const CALLS = {
  "acquireLock": (on: LockTarget, signal: AbortSignal) =>
    acquireLock(on, "b", { waitMs, signal }),
  "withLock": (on: LockTarget, signal: AbortSignal) =>
    withLock(on, "b", () => {}, { waitMs, signal }),
  "several keys": (on: LockTarget, signal: AbortSignal) =>
    acquireLock(on, ["a", "b"], { waitMs, signal }),
  "once": (on: LockTarget, signal: AbortSignal) =>
    once(on, "b", () => 1, { keep: 0, waitMs, signal }),
};

for (const [name, call] of Object.entries(CALLS)) {
  testInFakeTime(
    `${name}: a polyfill that has aborted gives an AbortError`,
    async () => {
      const { signal, abort } = polyfill();
      abort();
      await assertAborted(call(memory(), signal));
    },
  );

  testInFakeTime(
    `${name}: a polyfill ends a wait with an AbortError`,
    async () => {
      const on = memory();
      await using _held = await acquireLock(on, "b");
      const { signal, abort } = polyfill();
      const waiting = call(on, signal);
      waiting.catch(() => {});
      await settle();
      abort();
      await assertAborted(waiting);
    },
  );
}

test("a quorum: a polyfill that has aborted gives an AbortError", async () => {
  const on = redlock([memory(), memory(), memory()]);
  await using _held = await acquireLock(on, "b");
  const { signal, abort } = polyfill();
  abort();
  await assertAborted(acquireLock(on, "b", { waitMs, signal }));
});

test("once() accepts a polyfill of AbortSignal", async () => {
  const { signal } = polyfill();
  assertEquals(await once(memory(), "b", () => 7, { keep: 0, signal }), 7);
});

testInFakeTime(
  "the abort of a polyfill in once() does not fail the other callers",
  async () => {
    const on = memory();
    const held = await acquireLock(on, "b");
    const { signal, abort } = polyfill();
    const first = once(on, "b", () => 1, { keep: 0, waitMs, signal });
    first.catch(() => {});
    const second = once(on, "b", () => 2, { keep: 0, waitMs });
    await settle();
    abort();
    await assertAborted(first);
    await held.release();
    assertEquals(await second, 2);
  },
);
