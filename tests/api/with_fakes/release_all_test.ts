/**
 * `releaseAll()` waits for the commands in flight and counts them, so that the client can be closed
 * afterwards.
 */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  forceRelease,
  inspectLock,
  lead,
  LockBackendError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Lock } from "@dreamer/utils/lock/upstash";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { assertPending } from "../../support/pending.ts";
import { stub } from "../../support/stub.ts";
import { test } from "../../support/test.ts";

test("releaseAll() waits for a release that is in flight", async () => {
  const here = memory();
  const lock = await acquireLock(here, "k");
  const { release } = here;
  let arrive = () => {};
  here.release = async (hold) => {
    await new Promise<void>((resolve) => arrive = resolve);
    return await release.call(here, hold);
  };
  const releasing = lock.release();
  let isOver = false;
  const ending = releaseAll(here).then(() => isOver = true);
  await settle();
  assertEquals(isOver, false);
  arrive();
  assertEquals(await Promise.all([releasing, ending]), [true, true]);
});

test("releaseAll() waits for the request of a waiter that was served meanwhile", async () => {
  const clock = new FakeClock();
  const here = memory({ clock });
  const first = await acquireLock(here, "k");
  const waiting = acquireLock(here, "k", { waitMs: 10_000 });
  await settle();
  const queue = here.queue!;
  const { enqueue } = queue;
  let arrive: (() => void) | undefined;
  queue.enqueue = async (requests) => {
    await new Promise<void>((resolve) => arrive = resolve);
    return await enqueue.call(queue, requests);
  };
  await clock.advance(1_300);
  await first.release();
  await (await waiting).release();
  // The request uses another connection of a pool, so it arrives last and is granted the lock
  // again.
  const ending = releaseAll(here).then(() => inspectLock(here, "k"));
  const isOver = await Promise.race([ending.then(() => true), settle()]);
  arrive!();
  assertEquals([isOver, (await ending).held], [undefined, false]);
});

test("releaseAll() releases a lock that is being resumed", async () => {
  const here = memory();
  const json = JSON.stringify((await acquireLock(here, "k")).handOver());
  const resuming = assertRejects(
    () => DistributedLock.resume(here, json),
    LockBackendError,
    "releaseAll() was called",
  );
  await releaseAll(here);
  assertEquals((await inspectLock(here, "k")).held, false);
  await resuming;
});

test("releaseAll() releases a lock whose renewal is confirmed after its lease", async () => {
  const clock = new FakeClock();
  const here = memory({ clock });
  const { extend } = here;
  let sendReply = () => {};
  here.extend = async (...args) => {
    const verdicts = await extend.apply(here, args);
    await new Promise<void>((resolve) => sendReply = resolve);
    return verdicts;
  };
  const lock = await acquireLock(here, "k", { ttl: 3, autoExtend: true });
  await clock.advance(1_000);
  clock.stall(2_300);
  const ending = releaseAll(here, { force: true });
  sendReply();
  assertEquals([(await ending).released, lock.isAcquired()], [1, false]);
});

/** A backend that counts as a server, and that replies to releases only on `sendReplies()`. */
function slow(clock: FakeClock): { on: Backend; sendReplies(): void } {
  const on = stub(memory({ clock }), { isLocal: false });
  const held: (() => void)[] = [];
  const late = <T>(reply: Promise<T>) =>
    new Promise<T>((resolve) => held.push(() => resolve(reply)));
  const release = on.release.bind(on);
  on.release = (hold) => late(release(hold));
  const sendReplies = () => held.splice(0).forEach((resolve) => resolve());
  return { on, sendReplies };
}

test("releaseAll() counts a release in flight as unanswered if it gets no reply", async () => {
  const clock = new FakeClock();
  const { on, sendReplies } = slow(clock);
  const releasing = (await acquireLock(on, "k")).release();
  const ending = releaseAll(on);
  await clock.advance(2_100);
  assertEquals((await ending).unanswered, 1);
  sendReplies();
  await releasing;
});

test("releaseAll() counts a release in flight as unanswered if it fails", async () => {
  const here = memory();
  const lock = await acquireLock(here, "k");
  here.release = () => Promise.reject(new LockBackendError("k", "refused"));
  const releasing = assertRejects(() => lock.release(), LockBackendError);
  assertEquals((await releaseAll(here)).unanswered, 1);
  await releasing;
});

test("releaseAll() counts a lock once if its holder also releases it", async () => {
  const clock = new FakeClock();
  const { on, sendReplies } = slow(clock);
  const working = withLock(
    on,
    "k",
    ({ signal }) => new Promise((end) => signal.onabort = end),
  ).catch(() => {});
  await settle();
  const ending = releaseAll(on, { force: true });
  await clock.advance(2_100);
  assertEquals((await ending).unanswered, 1);
  sendReplies();
  await working;
});

test("releaseAll() counts locks that their holder releases when the signal aborts", async () => {
  for (const keys of [["a"], ["a", "b", "c"]]) {
    const here = memory();
    const lock = await acquireLock(here, keys);
    lock.signal.onabort = () => void lock.release();
    assertEquals(
      (await releaseAll(here, { force: true })).released,
      keys.length,
    );
  }
});

test("a second releaseAll() waits for the first, for example after a second SIGTERM", async () => {
  const { on, sendReplies } = slow(new FakeClock());
  await acquireLock(on, "k");
  const both = [
    releaseAll(on, { force: true }),
    releaseAll(on),
  ];
  assertEquals(await Promise.race([...both, settle()]), undefined);
  sendReplies();
  assertEquals((await Promise.all(both)).map((it) => it.released), [1, 1]);
  assertEquals((await releaseAll(on)).released, 0);
});

for (const isLost of [false, true]) {
  test(`a ${isLost ? "lost" : "held"} handle gets abortAfterMs from the first releaseAll(), but not from a later one`, async () => {
    const clock = new FakeClock();
    const here = memory({ clock });
    const lock = await acquireLock(here, "k", { ttl: 3_600 });
    if (isLost) {
      await forceRelease(here, "k");
      await assertRejects(() => lock.extend());
    }
    const first = releaseAll(here, { abortAfterMs: 60_000 });
    await clock.advance(59_000);
    await assertPending(first);
    await clock.advance(4_000);
    await first;
    const second = releaseAll(here, { abortAfterMs: 60_000 });
    await clock.advance(3_000);
    assertEquals((await Promise.race([second, settle()]))?.unanswered, 1);
  });
}

test("a later releaseAll() with a longer abortAfterMs waits for a handle", async () => {
  const clock = new FakeClock();
  const here = memory({ clock });
  const lock = await acquireLock(here, "k", { ttl: 3_600 });
  const first = releaseAll(here, { abortAfterMs: 0 });
  await clock.advance(3_000);
  await first;
  const second = releaseAll(here, { abortAfterMs: 25_000 });
  await clock.advance(20_000);
  await assertPending(second);
  await lock.release();
  assertEquals((await second).released, 1);
});

test("releaseAll() counts a release that the client has sent twice", async () => {
  const here = memory();
  await acquireLock(here, "k");
  here.release = () => Promise.resolve("unclear");
  assertEquals((await releaseAll(here, { force: true })).released, 1);
});

test("Lock.acquire({ uuid }) does not report a taken lock if releaseAll() interrupts it", async () => {
  const here = memory({ clock: new FakeClock() });
  const { rename } = here;
  here.rename = async (hold, owner) => {
    await releaseAll(here, { force: true });
    return await rename!.call(here, hold, owner);
  };
  await assertRejects(
    () => new Lock({ id: "k", redis: here }).acquire({ uuid: "mine" }),
    LockBackendError,
    "releaseAll() was called",
  );
});

test("releaseAll() does not wait for an attempt that threw", async () => {
  const on = memory({ clock: new FakeClock() });
  on.tryAcquire = () => {
    throw new Error("not sent");
  };
  await assertRejects(() => acquireLock(on, "k"), Error, "not sent");
  assertEquals((await releaseAll(on)).unanswered, 0);
});

test("releaseAll() during resume() releases all keys", async () => {
  const on = memory({ clock: new FakeClock() });
  const json = JSON.stringify((await acquireLock(on, ["a", "b"])).handOver());
  const resuming = assertRejects(() => DistributedLock.resume(on, json));
  await Promise.all([releaseAll(on), resuming]);
  await settle();
  for (const key of "ab") {
    assertEquals((await inspectLock(on, key)).held, false);
  }
});

test("a releaseAll() from a listener only waits for the call that set it off", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  let inner: Promise<unknown> | undefined;
  const leading = lead(
    on,
    "leader",
    ({ signal }) =>
      new Promise<void>((stop) => {
        signal.addEventListener("abort", () => {
          inner = releaseAll(on);
          stop();
        });
      }),
  );
  let finish = () => {};
  const work = () => new Promise<void>((resolve) => finish = resolve);
  const working = withLock(on, "job", work);
  await settle();

  const outer = releaseAll(on, { abortAfterMs: 60_000 });
  await clock.advance(10_000);
  assertEquals((await inspectLock(on, "job")).held, true);
  finish();
  await Promise.all([leading, working]);
  const result = { released: 2, unanswered: 0, cancelled: 0 };
  assertEquals([await outer, await inner], [result, result]);
});
