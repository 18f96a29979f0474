/** The time in which a process is blocked is not held against its server. */
import { assert, assertEquals, assertInstanceOf } from "@std/assert";

import {
  acquireLock,
  LockBackendError,
  type QueueListener,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

/** A server whose requests take `ms` to arrive, and its notifications 0 ms. */
function distant(ms: number) {
  const clock = new FakeClock();
  const on = memory({ clock });
  const queue = on.queue!;
  const slow =
    <A extends unknown[], T>(self: object, ask: (...args: A) => Promise<T>) =>
    async (...args: A) => {
      for (let i = 0; i < 2; i++) {
        await new Promise<void>((go) => void clock.setTimer(go, ms / 2));
      }
      return await ask.apply(self, args);
    };
  const holding = acquireLock(on, "taken", { ttl: 60 });
  on.tryAcquire = slow(on, on.tryAcquire);
  on.tryAcquireAll = slow(on, on.tryAcquireAll!);
  queue.enqueue = slow(queue, queue.enqueue);
  const { subscribe } = queue;
  queue.subscribe = (listener) =>
    subscribe.call(queue, {
      onNotified: (it) => clock.setTimer(() => listener.onNotified(it), 0),
      onForceReleased: (owner) => listener.onForceReleased(owner),
      onResync: (owner) => listener.onResync(owner),
      onDisconnected: (error) => listener.onDisconnected(error),
      onClosed: (error) => listener.onClosed(error),
    });
  return { clock, on, holding };
}

const calls: Record<string, (string | string[])[]> = {
  "two calls for one key": ["k", "k"],
  "a call for several keys": [["a", "b"]],
};

for (const [name, keys] of Object.entries(calls)) {
  for (const blockedMs of [5_100, 20_000]) {
    test(`a block of ${blockedMs} ms at the start does not fail ${name}`, async () => {
      const { clock, on } = distant(10);
      const permits = keys.length > 1 ? keys.length : undefined;
      const all = Promise.all(
        keys.map((key) => acquireLock(on, key, { waitMs: 1_000, permits })),
      );
      await settle();
      clock.stall(blockedMs);
      const [locks] = await Promise.all([all, clock.advance(100)]);
      for (const lock of locks) assert(await lock.release());
    });
  }

  test(`a silent server ends ${name}, however often the process is blocked`, async () => {
    const { clock, on } = distant(1e9);
    const errors: unknown[] = [];
    for (const key of keys) {
      acquireLock(on, key, { waitMs: 1_000 }).catch((it) => errors.push(it));
    }
    await settle();
    while (clock.now() < 7_000) {
      clock.stall(500);
      await clock.advance(0);
    }
    assertEquals(errors.length, keys.length);
    for (const error of errors) assertInstanceOf(error, LockBackendError);
  });
}

for (const blockedMs of [1_000, 10_000]) {
  test(`a grant that is asked for again after a block of ${blockedMs} ms is not "taken"`, async () => {
    const { clock, on, holding } = distant(10);
    const holder = await holding;
    // Of so short a lease, too much may have passed to take the notification's word.
    const waiting = acquireLock(on, "taken", { ttl: 5, waitMs: 1_000 });
    await clock.advance(100);
    await holder.release();
    await settle();
    clock.stall(blockedMs);
    const [lock] = await Promise.all([waiting, clock.advance(100)]);
    assert(await lock.release());
  });
}

test("a waiter that was notified goes on if the server hangs, and is away then", async () => {
  const { clock, on, holding } = distant(10);
  const queue = on.queue!;
  const { enqueue, subscribe, inbox } = queue;
  let listener: QueueListener | undefined;
  queue.subscribe = (it) => subscribe(listener = it);
  const holder = await holding;
  const waiting = acquireLock(on, "taken", { ttl: 5, waitMs: 20_000 });
  const outage = async () => {
    await clock.advance(1_000);
    queue.enqueue = () => new Promise(() => {});
    await holder.release();
    await clock.advance(2_500);
    const silence = new LockBackendError("taken", "no answer from the server");
    queue.enqueue = () => Promise.reject(silence);
    Object.assign(queue, { inbox: undefined });
    listener!.onDisconnected(silence);
    await clock.advance(500);
    Object.assign(queue, { inbox, enqueue });
    listener!.onResync();
    await clock.advance(3_000);
  };
  const [lock] = await Promise.all([waiting, outage()]);
  assert(await lock.release());
});

test("a grant that is read after a block is renewed, although waitMs is over", async () => {
  const { clock, on } = distant(60);
  const { tryAcquire } = on;
  let answer = () => {};
  on.tryAcquire = async (claim) => {
    const grant = await tryAcquire(claim);
    await new Promise<void>((go) => answer = go);
    return grant;
  };
  const waiting = acquireLock(on, "k", { ttl: 5, waitMs: 10 });
  await clock.advance(200);
  clock.stall(4_000);
  answer();
  const [lock] = await Promise.all([waiting, clock.advance(200)]);
  assert(await lock.release());
});
