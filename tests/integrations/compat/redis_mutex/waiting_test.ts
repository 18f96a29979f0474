/** How long the callers of a `RedisMutex` wait, and in which order they get the lock. */
import {
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";
import { getEventListeners } from "node:events";

import { memory } from "@dreamer/utils/lock/memory";
import {
  LockedError,
  RedisMutex,
  type RetryOptions,
} from "@dreamer/utils/lock/redis-mutex";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { until } from "../../../support/time/until.ts";
import {
  both,
  newName,
  NO_RETRIES,
  overIoredis,
  PATIENT,
  queued,
  server,
  test,
  useServer,
} from "./set_up.ts";

useServer();

const RETRY_CASES: [RetryOptions | undefined, number][] = [
  [undefined, 1_023_000],
  [{}, 1_023_000],
  [{ retries: 3 }, 7_000],
  [{ retries: 3, minTimeout: 100 }, 700],
  [{ retries: 4, minTimeout: 100, factor: 1 }, 400],
  [{ retries: 4, minTimeout: 100, factor: 3, maxTimeout: 500 }, 1_400],
  [{ retries: 3, minTimeout: 100, factor: 0.5 }, 175],
  [{ retries: 1_000_000_000, minTimeout: 8, factor: 0.5 }, 16],
  [{ retries: 1_000, minTimeout: 1, factor: 1, unref: true }, 1_000],
  [{ retries: 10, maxRetryTime: 2_500 }, 2_500],
  [{ forever: true, maxRetryTime: 5_000 }, 5_000],
];

test("lock() waits for as long as the pauses of promise-retry would take", async () => {
  for (const [retryOptions, totalMs] of RETRY_CASES) {
    const clock = new FakeClock();
    const client = memory({ clock });
    const lock = new RedisMutex({ client, retryOptions, lockTimeout: 1e9 });
    await lock.lock("a");
    let error: unknown;
    void lock.lock("a").catch((reason) => error = reason);
    await clock.advance(totalMs - 1);
    const what = JSON.stringify(retryOptions);
    assertEquals(error, undefined, `${what}: gave up too early`);
    await clock.advance(2);
    assertInstanceOf(error, LockedError, `${what}: is still waiting`);
  }
});

test("`randomize` makes the wait up to twice as long", async () => {
  const retryOptions = { retries: 2, minTimeout: 100, randomize: true };
  const clock = new FakeClock();
  const client = memory({ clock });
  const lock = new RedisMutex({ client, retryOptions, lockTimeout: 1e9 });
  await lock.lock("a");
  const { random } = Math;
  let error: unknown;
  try {
    Math.random = () => 0.5;
    void lock.lock("a").catch((reason) => error = reason);
  } finally {
    Math.random = random;
  }
  await clock.advance(449);
  assertEquals(error, undefined);
  await clock.advance(2);
  assertInstanceOf(error, LockedError);
});

test("`forever` waits without a limit", async () => {
  const clock = new FakeClock();
  const client = memory({ clock });
  const retryOptions = { forever: true, retries: 0 };
  const lock = new RedisMutex({ client, retryOptions, lockTimeout: 1e9 });
  const { unlock } = await lock.lock("a");
  let isIn = false;
  const second = lock.lock("a").then((value) => (isIn = true, value));
  await clock.advance(10_000_000);
  assertFalse(isIn);
  await unlock();
  await (await second).unlock();
});

for (const fifo of [false, true]) {
  test(`waiters on several connections are served in order, fifo ${fifo}`, async () => {
    await overIoredis(async ({ mutex }) => {
      const name = newName();
      const options = { lockPrefix: "p", fifo, retryOptions: PATIENT };
      const { unlock } = await mutex(options).lock([name, `${name}-2`]);
      const order: number[] = [];
      const all: Promise<unknown>[] = [];
      for (const number of [1, 2, 3]) {
        // The second waiter wants both resources, and the others want only the first.
        const resources = number === 2 ? [name, `${name}-2`] : name;
        all.push(
          mutex(options).withLock(resources, () => order.push(number)),
        );
        await queued(`p:lock-${name}`, number);
      }
      await unlock();
      await Promise.all(all);
      assertEquals(order, [1, 2, 3]);
    });
  });
}

test("fifo: the order is strict even if each process has several waiters", async () => {
  await overIoredis(async ({ mutex }) => {
    const options = { lockPrefix: "p", fifo: true, retryOptions: PATIENT };
    const name = newName();
    const [here, there] = [mutex(options), mutex(options)];
    const { unlock } = await here.lock(name);
    const order: string[] = [];
    const all: Promise<unknown>[] = [];
    for (const [i, who] of ["here", "there", "here", "there"].entries()) {
      const lock = who === "here" ? here : there;
      all.push(lock.withLock(name, () => order.push(who)));
      await queued(`p:lock-${name}`, i + 1);
    }
    await unlock();
    await Promise.all(all);
    assertEquals(order, ["here", "there", "here", "there"]);
  });
});

test("fifo: a dead holder and a dead waiter block nobody", async () => {
  await overIoredis(async ({ mutex }) => {
    const name = newName();
    const options = { lockPrefix: "p", fifo: true, retryOptions: PATIENT };
    const holder = mutex({ ...options, lockTimeout: 60_000 });
    const dying = mutex(options);
    await holder.lock(name);
    const never = assertRejects(() => dying.lock(name));
    await queued(`p:lock-${name}`, 1);
    const next = mutex(options).lock(name);
    await queued(`p:lock-${name}`, 2);
    await dying.close();
    await holder.close();
    await never;
    assertEquals(await server.command("PEXPIRE", `p:lock-${name}`, 0), 1);
    await (await next).unlock();
  });
});

both("fifo: a waiter that times out blocks nobody", async ({ mutex }) => {
  const lock = mutex({ fifo: true, retryOptions: PATIENT });
  const first = await lock.lock("a");
  const impatient = { retries: 1, minTimeout: 200 };
  const gaveUp = assertRejects(
    () => lock.lock("a", { retryOptions: impatient }),
    LockedError,
  );
  const next = lock.lock("a");
  await gaveUp;
  await first.unlock();
  await (await next).unlock();
});

both("fifo: a second unlock skips nobody's turn", async ({ mutex }) => {
  const lock = mutex({ fifo: true, retryOptions: PATIENT });
  const first = await lock.lock("a");
  const second = lock.lock("a");
  const third = lock.lock("a");
  await first.unlock();
  await first.unlock();
  const { unlock } = await second;
  await first.unlock();
  await assertRejects(() => lock.checkLock("a"), LockedError);
  await unlock();
  await (await third).unlock();
});

both("fifo: several resources are each locked, in any order", async (world) => {
  const lock = world.mutex({ fifo: true, retryOptions: NO_RETRIES });
  const { unlock } = await lock.lock(["a", "b"]);
  await assertRejects(() => lock.lock("b"), LockedError);
  await assertRejects(() => lock.lock(["b", "a"]), LockedError);
  await (await lock.lock("a|b")).unlock();
  await unlock();
});

test("the mutex recovers when the server loses its scripts or data", async () => {
  await overIoredis(async ({ mutex }) => {
    const name = newName();
    const lock = mutex({ lockPrefix: "p", fifo: true, retryOptions: PATIENT });
    const held = await lock.lock(name);
    await server.command("SCRIPT", "FLUSH");
    await held.extend();
    await server.command("SCRIPT", "FLUSH");
    await held.unlock();
    await server.command("SCRIPT", "FLUSH");
    const order: number[] = [];
    await lock.lock(name);
    const all: Promise<unknown>[] = [];
    for (const number of [1, 2]) {
      all.push(
        mutex({ lockPrefix: "p", fifo: true, retryOptions: PATIENT })
          .withLock(name, () => order.push(number)),
      );
      await queued(`p:lock-${name}`, number);
    }
    await server.command("FLUSHALL");
    await Promise.all(all);
    assertEquals(order.sort(), [1, 2]);
  });
});

test("a call listens to its signal only while it waits", async () => {
  await using lock = new RedisMutex({ client: server.url });
  const name = newName();
  const held = await lock.lock(name);
  const controller = new AbortController();
  const { signal } = controller;
  const listeners = () => getEventListeners(signal, "abort").length;
  await lock.withLock(newName(), () => {}, { signal });
  assertEquals(listeners(), 0);
  const calls = [
    lock.lock(name, { signal }),
    lock.withLock(name, () => {}, { signal }),
    lock.once(name, () => {}, { signal, keepMs: 0 }),
  ].map((call) => assertRejects(() => call, Error, "no more"));
  await until("the signal has a listener", () => listeners() === 1);
  controller.abort(new Error("no more"));
  await Promise.all(calls);
  await held.unlock();
});
