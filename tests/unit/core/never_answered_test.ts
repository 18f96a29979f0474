/** Grants whose answer comes after the call has timed out, or never. */
import { assertEquals } from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  inspectLock,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Lock } from "@dreamer/utils/lock/upstash";
import { pause } from "../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

/** A server that grants and renames at once, and answers that by `answer()`. */
function scene() {
  const clock = new FakeClock();
  const types: string[] = [];
  const onEvent = ({ type }: { type: string }) => void types.push(type);
  const on: Backend = Object.assign(memory({ clock, onEvent }), {
    isLocal: false,
  });
  let answer = () => {};
  const answered = new Promise<void>((go) => answer = go);
  const late = <T>(reply: Promise<T>) => answered.then(() => reply);
  const delay = () => {
    const { tryAcquire, rename } = on;
    on.tryAcquire = (claim) => late(tryAcquire.call(on, claim));
    on.rename = (hold, owner) => late(rename!.call(on, hold, owner));
  };
  const isHeld = async () => (await inspectLock(on, "k")).held;
  return { clock, on, types, delay, answer, isHeld };
}

const CALLS: Record<
  string,
  (on: Backend) => Promise<() => Promise<unknown>> | (() => Promise<unknown>)
> = {
  "acquireLock()": (on) => () => acquireLock(on, "k", { ttl: 600 }),
  "Lock.acquire() with retries": (on) => () =>
    new Lock({
      id: "k",
      redis: on,
      lease: 600_000,
      retry: { attempts: 3, delay: 100 },
    }).acquire(),
  async "lock.acquire()"(on) {
    const lock = await acquireLock(on, "k", { ttl: 600 });
    await lock.release();
    return () => lock.acquire();
  },
  async "resume()"(on) {
    const json = (await acquireLock(on, "k", { ttl: 600 })).toJSON();
    return () => DistributedLock.resume(on, json);
  },
};

for (const [name, prepare] of Object.entries(CALLS)) {
  test(`${name} gives its grant back at its timeout, and a late answer is no loss`, async () => {
    const { clock, on, types, delay, answer, isHeld } = scene();
    const call = await prepare(on);
    delay();
    const failing = call().catch((error) => error.code);
    await clock.advance(6_000);
    assertEquals([await failing, await isHeld()], ["LOCK_BACKEND", false]);
    answer();
    await settle();
    assertEquals([types.includes("lost"), await isHeld()], [false, false]);
  });
}

test("a lock.acquire() that times out leaves the hold alone that it has passed on", async () => {
  const { clock, on, delay, answer } = scene();
  const lock = await acquireLock(on, ["a", "k"], { ttl: 600 });
  const json = lock.toJSON();
  delay();
  const failing = lock.acquire().catch((error) => error.code);
  await clock.advance(6_000);
  assertEquals(await failing, "LOCK_BACKEND");
  answer();
  assertEquals(await (await DistributedLock.resume(on, json)).release(), true);
});

for (const afterMs of [3_000, 5_000, 8_000]) {
  test(`a lock.acquire() succeeds ${afterMs} ms after one that is never answered`, async () => {
    const { clock, on, delay } = scene();
    const lock = await acquireLock(on, ["a", "k"], { ttl: 600 });
    await lock.release();
    const { tryAcquire } = on;
    delay();
    const first = lock.acquire().catch((error) => error.code);
    await settle();
    on.tryAcquire = tryAcquire;
    const next = pause(clock, afterMs).then(() => lock.acquire())
      .catch((error) => error.code);
    await clock.advance(15_000);
    assertEquals([await first, await next], ["LOCK_BACKEND", true]);
    assertEquals(await lock.release(), true);
  });
}

test("a lock.acquire() is not refused while the late grant of the last is released", async () => {
  const { clock, on, delay, answer } = scene();
  const lock = new DistributedLock(on, "k", "me", 600);
  delay();
  const failing = lock.acquire().catch(() => {});
  await clock.advance(6_000);
  await failing;
  let again: Promise<boolean> | undefined;
  const { release } = on;
  on.release = async (hold) => {
    await settle();
    again ??= lock.acquire();
    return await release.call(on, hold);
  };
  answer();
  while (again === undefined) await settle();
  assertEquals(await again, true);
  await lock.release();
});

test("a release that its own clean-up has overtaken is no loss", async () => {
  const { clock, on, types } = scene();
  const { release } = on;
  let arrive = () => {};
  const done = withLock(on, "k", () => {
    on.release = (hold) => {
      on.release = release;
      return new Promise<void>((go) => arrive = go).then(() =>
        on.release(hold)
      );
    };
  }, { ttl: 600 });
  await clock.advance(6_000);
  await done;
  arrive();
  await settle();
  assertEquals(types, ["acquired", "released"]);
});

test("a question that arrives after its lock was lost locks nobody out", async () => {
  const { clock, on, isHeld } = scene();
  const holder = await acquireLock(on, "k");
  const options = { ttl: 10, waitMs: 60_000 };
  const reason = withLock(on, "k", () => pause(clock, 11_000), options)
    .catch((error) => error.reason);
  await settle();
  const { enqueue } = on.queue!;
  on.queue!.enqueue = (requests) =>
    pause(clock, 15_000).then(() => enqueue.call(on.queue, requests));
  on.extend = () => new Promise(() => {});
  await clock.advance(1_210);
  await holder.release();
  await clock.advance(16_000);
  assertEquals([await reason, await isHeld()], ["unreachable", false]);
});

for (const [ttl, toTtl] of [[8, 600], [600, 8]]) {
  for (const end of ["release", "await using"]) {
    test(`a silent ${end} is repeated after an unanswered extend() from ${ttl} to ${toTtl} s`, async () => {
      const { clock, on, isHeld } = scene();
      const lock = await acquireLock(on, "k", { ttl });
      const { extend, release } = on;
      const silence = new Promise<never>(() => {});
      // A longer lease arrives, and a shorter one does not.
      on.extend = (claims) => extend.call(on, claims, true).then(() => silence);
      on.shorten = undefined;
      on.release = () => (on.release = release, silence);
      const ended = lock.extend(toTtl).catch(() =>
        end === "release" ? lock.release() : lock[Symbol.asyncDispose]()
      );
      await clock.advance(10_000);
      await ended;
      assertEquals(await isHeld(), false);
    });
  }
}

test("a hold whose slow release is sent again has one event for that", async () => {
  const { clock, on, types } = scene();
  const { release } = on;
  on.release = (hold) =>
    release.call(on, hold).finally(() => pause(clock, 6_000));
  const done = withLock(on, "k", (lock) => lock.release().catch(() => {}));
  await clock.advance(12_000);
  await done;
  assertEquals(types, ["acquired", "released"]);
});

test("a slow release after a shorter lease leaves the next hold of its uuid", async () => {
  const { clock, on, isHeld } = scene();
  const { release } = on;
  const [first, next] = [1, 2].map(() =>
    new Lock({ id: "k", redis: on, lease: 60_000 })
  );
  await first.acquire({ uuid: "web" });
  await first.extend(-58_000);
  on.release = (hold) =>
    release.call(on, hold).finally(() => pause(clock, 3_000));
  const releasing = first.release();
  await settle();
  assertEquals(await next.acquire({ uuid: "web" }), true);
  await clock.advance(4_000);
  await releasing;
  assertEquals(await isHeld(), true);
});
