/** A grant is released if it arrives too late, or after its call was cancelled. */
import {
  assert,
  assertEquals,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  inspectLock,
  LockBackendError,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { test } from "../../support/test.ts";

/** A backend that holds back its reply to an attempt until `sendReply()` is called. */
function open() {
  const clock = new FakeClock();
  const on = memory({ clock });
  const send = on.tryAcquire.bind(on);
  let sendReply = () => {};
  on.tryAcquire = async (claim) => {
    const granted = await send(claim);
    await new Promise<void>((resolve) => sendReply = resolve);
    return granted;
  };
  /** Whether anyone holds the key. */
  const isTaken = async () => (await on.inspect!("k")).owner !== undefined;
  return { clock, on, isTaken, sendReply: () => sendReply() };
}

test("a grant that took longer than the lease is rejected and released", async () => {
  const { clock, on, isTaken, sendReply } = open();
  const late = acquireLock(on, "k", { ttl: 10 });
  await settle();
  // The lease still runs on the server, but the process can no longer be sure of that.
  clock.stall(9_900);
  assert(await isTaken());
  sendReply();
  const error = await assertRejects(() => late, LockBackendError);
  assertEquals(
    error.message,
    'Cannot acquire "k": the reply took 9900 ms, which is longer than the lease; raise ttl',
  );
  assertEquals(await isTaken(), false);
});

test("a grant of several keys that took longer than the lease is released", async () => {
  const clock = new FakeClock();
  const on: Backend = memory({ clock });
  const send = on.tryAcquireAll!.bind(on);
  let sendReply = () => {};
  on.tryAcquireAll = async (...args) => {
    const granted = await send(...args);
    await new Promise<void>((resolve) => sendReply = resolve);
    return granted;
  };
  const keys = ["a", "b", "c"];
  const late = acquireLock(on, keys, { ttl: 10 });
  await settle();
  clock.stall(9_900);
  sendReply();
  await assertRejects(() => late, LockBackendError);
  for (const key of keys) {
    assertEquals((await on.inspect!(key)).owner, undefined, key);
  }
});

test("an abort ends the wait for a reply, and the grant is released", async () => {
  const { on, isTaken, sendReply } = open();
  const controller = new AbortController();
  const { signal } = controller;
  const aborted = acquireLock(on, "k", { signal });
  await settle();
  assert(await isTaken());
  const reason = new Error("no more");
  controller.abort(reason);
  assertStrictEquals(await aborted.catch((error) => error), reason);
  sendReply();
  await settle();
  assertEquals(await isTaken(), false);
});

for (let turn = 0; turn < 12; turn++) {
  test(`an abort ${turn} microtasks after the reply leaves no lock without a handle`, async () => {
    const { on, isTaken, sendReply } = open();
    const controller = new AbortController();
    const granted = acquireLock(on, "k", { signal: controller.signal });
    await settle();
    sendReply();
    for (let i = 0; i < turn; i++) await null;
    controller.abort();
    const lock = await granted.catch(() => null);
    await settle();
    assertEquals(await isTaken(), lock !== null);
  });
}

for (const keys of ["a", ["a", "b"]]) {
  test(`a grant of ${keys} that comes too late is released before the call rejects`, async () => {
    const clock = new FakeClock();
    const on = memory({ clock });
    const server = memory({ clock });
    // The request is sent after the process was blocked.
    on.tryAcquire = (claim) => (clock.stall(2_000), server.tryAcquire(claim));
    on.tryAcquireAll = (
      ...args
    ) => (clock.stall(2_000), server.tryAcquireAll!(...args));
    let discarded = Promise.resolve();
    on.discard = (claim) => {
      discarded = discarded.then(settle).then(() => server.discard(claim));
    };
    on.waitForDiscards = () => discarded;
    await assertRejects(
      () => acquireLock(on, keys, { ttl: 1 }),
      LockBackendError,
      "longer than the lease",
    );
    assertEquals((await inspectLock(server, "a")).held, false);
  });
}
