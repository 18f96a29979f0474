/** The classes that count retries wait as long as their originals, wherever the server is. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type Backend,
  LockBackendError,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { LockedError, RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { stub } from "../../support/stub.ts";
import { test } from "../../support/test.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";

/** The key of the resource `job` for a `RedisMutex` with the prefix `app`. */
const KEY = "app:lock-job";

function mutexOn(client: Backend, retryOptions: object = {}): RedisMutex {
  return new RedisMutex({
    client,
    lockPrefix: "app",
    retryOptions: { retries: 4, minTimeout: 100, factor: 1, ...retryOptions },
  });
}

function unlessLocked(error: unknown): false {
  if (error instanceof LockedError) return false;
  throw error;
}

/** Each call retries four times after a pause of 100 ms, and resolves to whether it got the lock. */
const CALLS: Record<string, (on: Backend) => Promise<boolean>> = {
  "Lock": (redis) =>
    new Lock({ id: KEY, redis, retry: { attempts: 5, delay: 100 } }).acquire(),
  "Redlock": (on) =>
    new Redlock([on], {
      maxRetryAttempts: 4,
      retryDelayMs: 100,
      retryJitterMs: 0,
    })
      .acquire(KEY, 10_000).then((lock) => lock !== null),
  "RedisMutex.lock()": (on) =>
    mutexOn(on).lock("job").then(() => true, unlessLocked),
  "RedisMutex.withLock()": (on) =>
    mutexOn(on).withLock("job", () => Promise.resolve(true)).catch(
      unlessLocked,
    ),
};

/**
 * Runs `call` while another caller holds the lock for `heldMs`.
 *
 * @param roundTripsMs How long each reply takes. The last value applies to all further ones.
 * @param earlierCalls How many free locks the client acquires first.
 */
async function runBehind(
  heldMs: number,
  roundTripsMs: number[],
  call: (on: Backend) => Promise<boolean>,
  earlierCalls = 2,
): Promise<{ isAcquired: boolean; tookMs: number }> {
  const clock = new FakeClock();
  const on = stub(memory({ clock }), { isLocal: false });
  const tryAcquire = on.tryAcquire.bind(on);
  const delayed =
    <A extends unknown[], R>(send: (...args: A) => Promise<R>) =>
    async (...args: A) => {
      const ms = roundTripsMs.length > 1
        ? roundTripsMs.shift()!
        : roundTripsMs[0];
      const reply = await send(...args);
      await new Promise<void>((done) => clock.setTimer(done, ms));
      return reply;
    };
  on.tryAcquire = delayed(tryAcquire);
  on.queue!.enqueue = delayed(on.queue!.enqueue.bind(on.queue));
  for (let i = 0; i < earlierCalls; i++) {
    await Promise.all([acquireLock(on, `earlier:${i}`), clock.advance(4_000)]);
  }
  await tryAcquire({ key: KEY, owner: "another holder", ttlMs: heldMs });
  const startedAt = clock.now();
  const outcome = call(on)
    .then((isAcquired) => ({ isAcquired, tookMs: clock.now() - startedAt }));
  await clock.advance(20_000);
  return await outcome;
}

for (const [name, call] of Object.entries(CALLS)) {
  test(`${name} gets a distant lock that its last retry would get`, async () => {
    // The fifth attempt would be sent after 4 × (150 + 100) ms.
    const { isAcquired } = await runBehind(990, [150], call);
    assert(isAcquired);
  });

  test(`${name} waits only for its pauses if the server is nearby`, async () => {
    const outcome = await runBehind(60_000, [1], call);
    assertEquals(outcome.isAcquired, false);
    assert(outcome.tookMs <= 410, `${outcome.tookMs} ms`);
  });

  test(`${name} doesn't take the time to connect for a round trip`, async () => {
    for (const earlierCalls of [0, 1]) {
      const outcome = await runBehind(60_000, [300, 1], call, earlierCalls);
      assertEquals(outcome.isAcquired, false);
      assert(outcome.tookMs <= 710, `${outcome.tookMs} ms`);
    }
  });

  test(`${name} remembers that a server is nearby when it has to reconnect`, async () => {
    const outcome = await runBehind(60_000, [1, 1, 300, 300, 300, 1], call, 4);
    assertEquals(outcome.isAcquired, false);
    assert(outcome.tookMs <= 710, `${outcome.tookMs} ms`);
  });

  test(`${name} remembers that a server is distant after a long stall`, async () => {
    const outcome = await runBehind(990, [150, 150, 3_500, 150], call, 3);
    assert(outcome.isAcquired);
  });

  test(`${name} remembers that a server is distant after a fast error`, async () => {
    const outcome = await runBehind(990, [150], async (on) => {
      const { tryAcquire } = on;
      on.tryAcquire = ({ key }) =>
        new Promise((_, reject) => {
          const error = new LockBackendError(key, "No upstream", null, "ERR");
          on.clock!.setTimer(() => reject(error), 1);
        });
      await assertRejects(() => acquireLock(on, "refused"), LockBackendError);
      on.tryAcquire = tryAcquire;
      return await call(on);
    });
    assert(outcome.isAcquired);
  });

  test(`${name} waits at most two more seconds after a stall`, async () => {
    const outcome = await runBehind(60_000, [900], call);
    assertEquals(outcome.isAcquired, false);
    assert(outcome.tookMs <= 900 + 400 + 2_000, `${outcome.tookMs} ms`);
  });
}

test("round trips don't extend the wait of RedisMutex beyond maxRetryTime", async () => {
  const outcome = await runBehind(
    60_000,
    [150],
    (on) =>
      mutexOn(on, { maxRetryTime: 500 }).lock("job").then(
        () => true,
        unlessLocked,
      ),
  );
  assert(
    !outcome.isAcquired && outcome.tookMs <= 500 + 150,
    `${outcome.tookMs} ms`,
  );
});

test("with fifo, the callers of a new RedisMutex keep their order at a distance", async () => {
  const order: number[] = [];
  await runBehind(30, [20], async (client) => {
    const retryOptions = { retries: 20, minTimeout: 200, factor: 1 };
    const mutex = new RedisMutex({
      client,
      lockPrefix: "app",
      retryOptions,
      fifo: true,
    });
    const calls = [];
    for (let i = 0; i < 8; i++) {
      calls.push(mutex.withLock("job", () => Promise.resolve(order.push(i))));
      await new Promise<void>((done) => client.clock!.setTimer(done, 7));
    }
    await Promise.all(calls);
    return true;
  }, 0);
  assertEquals(order, [0, 1, 2, 3, 4, 5, 6, 7]);
});

test("Redlock counts two round trips for each retry", async () => {
  // The fifth attempt would be sent after 4 × (2 × 150 + 100) ms.
  const { isAcquired } = await runBehind(1_590, [150], CALLS.Redlock);
  assert(isAcquired);
});

test("without retries, RedisMutex doesn't wait for a distant lock", async () => {
  const call = (on: Backend) =>
    mutexOn(on, { retries: 0 }).lock("job").then(() => true, unlessLocked);
  const outcome = await runBehind(60_000, [150], call);
  assertEquals(outcome, { isAcquired: false, tookMs: 150 });
});
