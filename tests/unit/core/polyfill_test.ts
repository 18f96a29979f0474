/** Signals of the package `abort-controller`: no `reason`, and no `throwIfAborted()`. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type LockTarget,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { redlock } from "@dreamer/utils/lock/redlock";
import { settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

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
    once(on, "b", () => 1, { waitMs, signal }),
};

for (const [name, call] of Object.entries(CALLS)) {
  test(`${name}: a polyfill that has aborted gives an AbortError`, async () => {
    const { signal, abort } = polyfill();
    abort();
    await assertAborted(call(memory(), signal));
  });

  test(`${name}: a polyfill ends a wait with an AbortError`, async () => {
    const on = memory();
    await using _held = await acquireLock(on, "b");
    const { signal, abort } = polyfill();
    const waiting = call(on, signal);
    waiting.catch(() => {});
    await settle();
    abort();
    await assertAborted(waiting);
  });
}

test("a quorum: a polyfill that has aborted gives an AbortError", async () => {
  const on = redlock([memory(), memory(), memory()]);
  await using _held = await acquireLock(on, "b");
  const { signal, abort } = polyfill();
  abort();
  await assertAborted(acquireLock(on, "b", { waitMs, signal }));
});

test("once() runs with a polyfill that has not aborted", async () => {
  const { signal } = polyfill();
  assertEquals(await once(memory(), "b", () => 7, { signal }), 7);
});

test("the abort of a polyfill in once() does not fail the other callers", async () => {
  const on = memory();
  const held = await acquireLock(on, "b");
  const { signal, abort } = polyfill();
  const first = once(on, "b", () => 1, { waitMs, signal });
  first.catch(() => {});
  const second = once(on, "b", () => 2, { waitMs });
  await settle();
  abort();
  await assertAborted(first);
  await held.release();
  assertEquals(await second, 2);
});
