/** The APIs of other libraries, when something comes between a call and its answer. */
import { assertEquals, assertRejects, assertStringIncludes } from "@std/assert";

import { type LockTarget, redlock, releaseAll } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { LockedError, RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { FakeClock, settle } from "../support/fake_clock.ts";
import { test } from "../support/test.ts";

/** A `Lock` with 20 s of retries, whose first attempt gets no answer. */
function withLostAttempt() {
  const clock = new FakeClock();
  const redis = Object.assign(memory({ clock }), { isLocal: false });
  const { tryAcquire } = redis;
  redis.tryAcquire = () => {
    redis.tryAcquire = tryAcquire;
    return new Promise(() => {});
  };
  const retry = { attempts: 21, delay: 1_000 };
  const outcomes: unknown[] = [];
  void new Lock({ id: "k", redis, retry }).acquire()
    .catch((error) => error.name).then((outcome) => outcomes.push(outcome));
  return { clock, redis, outcomes };
}

test("Lock.acquire() repeats a first attempt that is lost", async () => {
  const { clock, outcomes } = withLostAttempt();
  await clock.advance(3_000);
  assertEquals(outcomes, [true]);
});

test("releaseAll() cancels such a call", async () => {
  const { clock, redis, outcomes } = withLostAttempt();
  await settle();
  const releasing = releaseAll(redis);
  await settle();
  assertEquals(outcomes, ["LockBackendError"]);
  await clock.advance(2_100);
  assertEquals((await releasing).cancelled, 1);
});

test("on a quorum, a free lock does not wait for the first server", async () => {
  const clock = new FakeClock();
  const servers = [1, 2, 3].map(() => memory({ clock }));
  servers[0].tryAcquire = () => new Promise(() => {});
  const retry = { attempts: 100 };
  let isHeld = false;
  void new Lock({ id: "k", redis: redlock(servers), retry }).acquire().then((
    result,
  ) => isHeld = result);
  await clock.advance(10);
  assertEquals(isHeld, true);
});

const RETRYING: Record<string, (on: LockTarget) => Promise<unknown>> = {
  "Lock with its default retries": (redis) =>
    new Lock({ id: "k", redis }).acquire(),
  "Redlock with several keys": (on) =>
    new Redlock([on], { maxRetryAttempts: Infinity }).acquire(["a", "b"], 1e4),
};

for (const [name, acquire] of Object.entries(RETRYING)) {
  for (const where of ["one server", "a quorum"]) {
    test(`releaseAll() cancels the first attempt of ${name} on ${where}`, async () => {
      const clock = new FakeClock();
      const never = () => new Promise(() => {});
      const silent = () =>
        Object.assign(memory({ clock }), {
          tryAcquire: never,
          tryAcquireAll: never,
        });
      const on = where === "a quorum"
        ? redlock([silent(), silent(), silent()])
        : silent();
      let message = "";
      acquire(on).catch((error) => message = error.message);
      await settle();
      void releaseAll(on);
      await clock.advance(150);
      assertStringIncludes(message, "releaseAll() was called");
    });
  }
}

test("Lock.extend() says false if the lock is released meanwhile", async () => {
  const redis = memory({ clock: new FakeClock() });
  const lock = new Lock({ id: "k", redis });
  await lock.acquire();
  const { prolong } = redis;
  let releasing: Promise<boolean> | undefined;
  redis.prolong = async (...args) => {
    const answer = await prolong!.apply(redis, args);
    releasing = lock.release();
    return answer;
  };
  assertEquals([await lock.extend(1_000), await releasing], [false, true]);
});

test("RedisMutex.once() tells all its callers which lock the function found taken", async () => {
  const mutex = new RedisMutex({ client: memory({ clock: new FakeClock() }) });
  const inner = () => mutex.lock("inner", { retryOptions: { retries: 0 } });
  await inner();
  const call = () =>
    assertRejects(() => mutex.once("outer", inner), LockedError, "inner");
  await Promise.all([call(), call()]);
});

test("Lock.extend() beyond the end of a lease leaves the next hold of that object alone", async () => {
  for (let steps = 0; steps < 8; steps++) {
    const redis = memory({ clock: new FakeClock() });
    const lock = new Lock({ id: "k", redis, retry: { attempts: 100 } });
    const [first, second] = [lock.acquire(), lock.acquire()];
    await first;
    const extending = lock.extend(-20_000);
    for (let i = 0; i < steps; i++) await undefined;
    await Promise.all([lock.release(), extending, second]);
    assertEquals(await lock.getStatus(), "ACQUIRED", `after ${steps} steps`);
  }
});
