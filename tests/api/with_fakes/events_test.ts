/** An observer can cancel calls without leaving a lock or a timer behind. */
import { assertEquals } from "@std/assert";

import {
  acquireLock,
  inspectLock,
  type LockEvent,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { test } from "../../support/test.ts";

const stop = new Error("stop");

/** Sets up a backend whose observer calls `set.then` on each event of `type`. */
function observed(type: LockEvent["type"]) {
  const clock = new FakeClock();
  const events: string[] = [];
  const it = { clock, events, then: () => {} };
  const onEvent = (event: LockEvent) => {
    events.push(event.type);
    if (event.type === type) it.then();
  };
  return { ...it, on: memory({ clock, onEvent }), set: it };
}

test("an observer that cancels the next waiter leaves no lock behind", async () => {
  const { clock, on, set } = observed("released");
  const call = new AbortController();
  const options = { ttl: 1, waitMs: 5_000, autoExtend: true };
  const { promise: isInside, resolve: begun } = Promise.withResolvers<void>();
  const leave = new AbortController();
  const inside = withLock(on, "k", async () => {
    begun();
    await new Promise((go) => leave.signal.addEventListener("abort", go));
    return "done";
  }, options);
  await isInside;
  const next = acquireLock(on, "k", { ...options, signal: call.signal });
  const outcome = next.catch((error) => error);
  await settle();
  set.then = () => call.abort(stop);
  leave.abort();
  assertEquals(await inside, "done");
  // The waiter may have been granted the lock before it was cancelled.
  const granted = await outcome;
  if (granted !== stop) await granted.release();
  assertEquals((await inspectLock(on, "k")).held, false);
  await clock.advance(10_000);
  assertEquals(clock.pending, 0, "something is renewed");
});

test("a release succeeds and is reported once if its observer cancels a waiter", async () => {
  const { on, set, events, clock } = observed("released");
  const call = new AbortController();
  const first = await acquireLock(on, "k", { ttl: 1, waitMs: 1_000 });
  const second = acquireLock(on, "k", { waitMs: 5_000 });
  const third = acquireLock(on, "k", { waitMs: 5_000, signal: call.signal });
  const outcome = third.catch((error) => error);
  await settle();
  set.then = () => {
    call.abort(stop);
    // A second release from inside the observer must not be reported either.
    void first.release();
  };
  assertEquals(await first.release(), true);
  assertEquals(await outcome, stop);
  assertEquals(events.filter((type) => type === "released").length, 1);
  await (await second).release();
  assertEquals((await inspectLock(on, "k")).held, false);
  await clock.advance(10_000);
  assertEquals(clock.pending, 0);
});

test("an observer that cancels a call on its waiting event leaves no timer", async () => {
  const { clock, on, set } = observed("waiting");
  const call = new AbortController();
  const holder = await acquireLock(on, "k", { ttl: 10 });
  const { pending } = clock;
  set.then = () => call.abort(stop);
  const options = { waitMs: 5_000, localTurns: 0, signal: call.signal };
  assertEquals(await acquireLock(on, "k", options).catch((e) => e), stop);
  await settle();
  // Let the timer that watched the first attempt run out.
  await clock.advance(20);
  assertEquals(clock.pending, pending);
  await holder.release();
});
