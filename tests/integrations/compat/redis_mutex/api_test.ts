/**
 * `RedisMutex` runs the examples of `@trellisorg/distributed-lock`, and has the same defaults,
 * results and errors.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertGreater,
  assertInstanceOf,
  assertLess,
  assertRejects,
  assertStringIncludes,
  assertThrows,
} from "@std/assert";
import { Redis, type RedisOptions } from "ioredis";
import { Redis as Redis5 } from "ioredis5";

import { inspectLock, LockNotAcquiredError } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import {
  DistributedLock,
  LockBackendError,
  LockedError,
  LockError,
  RedisMutex,
  redisMutexLockAdapter,
} from "@dreamer/utils/lock/redis-mutex";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { freePort } from "../../../support/network/ports.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { assertLease } from "../worlds.ts";
import {
  both,
  NO_RETRIES,
  type Options,
  PATIENT,
  test,
  useServer,
} from "./set_up.ts";

useServer();

const OPTIONS: Options = {
  lockPrefix: "redis",
  lockTimeout: 10_000,
  fifo: true,
};

both("example: acquiring a lock", async ({ mutex, on }) => {
  const lock = mutex(OPTIONS);
  const resource = "my-resource";

  // Acquire the lock
  const since = performance.now();
  const { unlock } = await lock.lock(resource);

  // Perform critical operations
  await assertLease(on, "redis:lock-my-resource", 10_000, since);

  // Release the lock when done
  assertEquals(await unlock(), undefined);
  assertFalse((await inspectLock(on, "redis:lock-my-resource")).held);
});

both("example: using withLock", async ({ mutex, on }) => {
  const lock = mutex(OPTIONS);
  const resource = "my-resource";

  // Acquire the lock and execute the function
  const result = await lock.withLock(resource, async () => {
    const { held } = await inspectLock(on, "redis:lock-my-resource");
    return { held };
  });
  assertEquals(result, { held: true });
  assertFalse((await inspectLock(on, "redis:lock-my-resource")).held);
});

both("example: checking lock availability", async ({ mutex }) => {
  const lock = mutex(OPTIONS);
  const resource = "my-resource";
  const logged: string[] = [];

  const check = async () => {
    try {
      await lock.checkLock(resource);
      logged.push("Lock is available!");
    } catch (error) {
      logged.push(`Lock is not available: ${error}`);
    }
  };
  await check();
  const { unlock } = await lock.lock(resource);
  await check();
  await unlock();
  await check();
  assertEquals(logged, [
    "Lock is available!",
    "Lock is not available: LOCKED: One of my-resource is currently acquired " +
    "by another process.",
    "Lock is available!",
  ]);
});

both("example: extending a lock", async ({ mutex, on }) => {
  const lock = mutex(OPTIONS);
  const resource = "my-resource";

  // Acquire the lock
  const { unlock, extend, expiration } = await lock.lock(resource);

  // ... perform operations that require the lock ...
  await sleep(60);

  // Extend the lock's expiration
  const since = performance.now();
  const extended = await extend();
  assertGreater(extended.expiration, expiration);
  await assertLease(on, "redis:lock-my-resource", 10_000, since);
  await unlock();
  assertFalse((await inspectLock(on, "redis:lock-my-resource")).held);
});

both("example: FIFO ordering", async ({ mutex }) => {
  const lock = mutex(OPTIONS);
  const order: number[] = [];
  const { unlock } = await lock.lock("my-resource");
  const all = [1, 2, 3, 4].map((number) =>
    lock.withLock("my-resource", async () => {
      order.push(number);
      await sleep(1);
    })
  );
  await unlock();
  await Promise.all(all);
  assertEquals(order, [1, 2, 3, 4]);
});

both("example: multi-resource locking", async ({ mutex }) => {
  const lock = mutex(OPTIONS);
  const resources = ["resource1", "resource2", "resource3"];

  // Acquire locks on all resources
  const { unlock } = await lock.lock(resources);
  for (const resource of resources) {
    await assertRejects(() => lock.checkLock(resource), LockError);
  }
  await unlock();
  await lock.checkLock(resources);
});

both("example: custom retry options", async ({ mutex }) => {
  const lock = mutex({
    lockPrefix: "redis",
    lockTimeout: 10_000,
    retryOptions: { retries: 5, factor: 2, minTimeout: 1000, randomize: true },
  });
  const { unlock } = await lock.lock("my-resource");
  const second = lock.lock("my-resource");
  await unlock();
  await (await second).unlock();
});

both("example: custom lock timeout", async ({ mutex, on }) => {
  const lock = mutex({ lockPrefix: "redis", lockTimeout: 5000 }); // 5 seconds
  const since = performance.now();
  const requestedAt = Date.now();
  const { unlock, expiration } = await lock.lock("my-resource");
  assertLess(expiration, Date.now() + 5_000);
  assertGreater(expiration, requestedAt + 4_500);
  await assertLease(on, "redis:lock-my-resource", 5_000, since);
  await unlock();
});

both("example: custom lock prefix", async ({ mutex, on }) => {
  const lock = mutex({ lockPrefix: "my-app-locks", lockTimeout: 10_000 });
  const { unlock } = await lock.lock("my-resource");
  assert((await inspectLock(on, "my-app-locks:lock-my-resource")).held);
  await unlock();
});

both("example: a complete program", async ({ mutex }) => {
  const logged: unknown[] = [];
  async function main() {
    const lock = mutex(OPTIONS);
    const resource = "my-resource";
    try {
      const { unlock } = await lock.lock(resource);
      logged.push("Lock acquired for resource:", resource);

      // Simulate some work
      await sleep(20);

      await unlock();
      logged.push("Lock released for resource:", resource);
    } catch (error) {
      logged.push("Error acquiring lock:", error);
    }
  }
  await main();
  assertEquals(logged, [
    ...["Lock acquired for resource:", "my-resource"],
    ...["Lock released for resource:", "my-resource"],
  ]);
});

both(
  "lockPrefix and lockTimeout have the defaults of the original library",
  async (world) => {
    const since = performance.now();
    const { unlock } = await world.mutex().lock("a");
    const key = "@trellisorg/distributed-lock:lock-a";
    await assertLease(world.on, key, 10_000, since);
    await unlock();
  },
);

both(
  "a taken lock is reported as a LockError named LOCKED",
  async ({ mutex }) => {
    const lock = mutex({ retryOptions: NO_RETRIES });
    const { unlock } = await lock.lock("a");
    for (
      const attempt of [
        () => lock.lock("a"),
        () => lock.lock(["b", "a"]),
        () => lock.withLock("a", () => "inside"),
      ]
    ) {
      const error = await assertRejects(attempt, LockError);
      assertEquals(error.name, "LOCKED");
      assertInstanceOf(error, LockedError);
      assertInstanceOf(error, LockNotAcquiredError);
      assertStringIncludes(
        error.message,
        "currently acquired by another process",
      );
    }
    await lock.checkLock("b");
    await unlock();
  },
);

both(
  "withLock({ fencing }) passes a greater token each time",
  async ({ mutex }) => {
    const lock = mutex();
    const nextToken = () =>
      lock.withLock("a", (_, token) => token!, { fencing: true });
    assertLess(await nextToken(), await nextToken());
    assertEquals(await lock.withLock("a", (...given) => given.length), 1);
    const several = lock.withLock(["a", "b"], () => {}, { fencing: true });
    await assertRejects(() => several, RangeError, "for several resources");
  },
);

both("once() runs a function once for all callers", async ({ mutex, on }) => {
  const [here, there] = [mutex(OPTIONS), mutex(OPTIONS)];
  let runs = 0;
  const run = async () => {
    assert((await inspectLock(on, "redis:lock-job")).held);
    return { run: ++runs };
  };
  const options = { keepMs: 60_000 };
  const results = await Promise.all([
    here.once("job", run, options),
    there.once("job", run, options),
  ]);
  assertEquals(
    [...results, await there.once("job", run, options)],
    [{ run: 1 }, { run: 1 }, { run: 1 }],
  );
  const failing = here.once(
    "other",
    () => Promise.reject(new Error("a fault")),
    options,
  );
  await assertRejects(() => failing, Error, "a fault");
  const several = ["a", "b"] as unknown as string;
  await assertRejects(
    () => here.once(several, run, options),
    TypeError,
    "a string",
  );
  const unsaid = () => here.once("job", run, undefined as never);
  await assertRejects(unsaid, TypeError, "keepMs must be the number");
  await there.withLock("taken", async () => {
    const retryOptions = { retries: 0 };
    const refused = here.once("taken", run, { ...options, retryOptions });
    await assertRejects(() => refused, LockedError, "One of taken is");
  });
});

both(
  "checkLock() distinguishes PARTIAL_LOCK from LOCKED",
  async ({ mutex }) => {
    const lock = mutex();
    await lock.checkLock(["a", "b"]);
    const one = await lock.lock("a");
    const check = (resources: string | string[]) =>
      assertRejects(() => lock.checkLock(resources), LockedError);
    const name = async (resources: string | string[]) =>
      (await check(resources)).name;
    assertEquals(await name("a"), "LOCKED");
    const { key, retryAfterMs } = await check(["a", "b"]);
    assert(key.endsWith(":lock-a"));
    assert(retryAfterMs! > 0 && retryAfterMs! <= 1_000, `${retryAfterMs} ms`);
    assertEquals(await name(["a", "b"]), "PARTIAL_LOCK");
    const other = await lock.lock("b");
    assertEquals(await name(["a", "b"]), "LOCKED");
    const error = await assertRejects(() => lock.checkLock(["a", "b"]));
    assertStringIncludes(String(error), "One of a,b is currently acquired");
    const many = await check([
      "a",
      ...Array.from({ length: 99 }, (_, i) => `r${i}`),
    ]);
    assertStringIncludes(many.message, "One of a,r0,r1,r2,r3,… (100 keys) is");
    await one.unlock();
    await other.unlock();
  },
);

both(
  "the options of a call override those of the mutex",
  async ({ mutex, on }) => {
    const lock = mutex({ lockPrefix: "p", retryOptions: PATIENT });
    const since = performance.now();
    const { unlock } = await lock.lock("a", { lockTimeout: 60_000 });
    await assertLease(on, "p:lock-a", 60_000, since);
    const retryOptions = NO_RETRIES;
    await assertRejects(() => lock.lock("a", { retryOptions }), LockedError);
    await assertRejects(
      () => lock.withLock("a", () => {}, { retryOptions }),
      LockedError,
    );
    await unlock();
  },
);

both("locks have the label of their mutex", async ({ mutex, on }) => {
  const lock = mutex({ lockPrefix: "p", label: "web-1" });
  const { unlock } = await lock.lock("a");
  assertEquals((await inspectLock(on, "p:lock-a")).label, "web-1");
  await unlock();
});

both("withLock() rethrows the error of fn unchanged", async ({ mutex }) => {
  const lock = mutex();
  const refusal = new LockNotAcquiredError("elsewhere", "taken elsewhere");
  const error = await assertRejects(() =>
    lock.withLock("a", () => Promise.reject(refusal))
  );
  assertEquals(error, refusal);
  await lock.checkLock("a");
});

test("redisMutexLockAdapter() returns a RedisMutex, which is a DistributedLock", async () => {
  const lock: DistributedLock = redisMutexLockAdapter({ client: memory() });
  assertInstanceOf(lock, RedisMutex);
  assertInstanceOf(lock, DistributedLock);
  // The types that users of the original library have written must still compile.
  const fn = (...args: unknown[]) => Promise.resolve(args.length);
  assertEquals(await lock.withLock("a", fn), 1);
  const client: RedisOptions = { host: "localhost", keyPrefix: "p:" };
  new RedisMutex({ client, Redis });
  new RedisMutex({ client: "redis://localhost", Redis: Redis5 });
});

test("an invalid argument is refused before anything is sent", async () => {
  const client = { port: await freePort() }; // Nothing listens on this port.
  const make = (options: object) => () =>
    new RedisMutex({ client, ...options });
  assertThrows(
    make({ lockTimeout: 0 }),
    RangeError,
    "lockTimeout must be at least 1",
  );
  assertThrows(make({ lockTimeout: NaN }), RangeError);
  assertThrows(make({ lockTimeout: Infinity }), RangeError);
  assertThrows(make({ lockTimeout: "9" }), TypeError);
  assertThrows(make({ fifo: 1 }), TypeError, "fifo");
  assertThrows(make({ lockPrefix: 1 }), TypeError, "lockPrefix");
  assertThrows(make({ retryOptions: 3 }), TypeError, "retryOptions");
  assertThrows(make({ retryOptions: { retries: -1 } }), RangeError, "retries");
  assertThrows(make({ retryOptions: { randomize: 1 } }), TypeError);
  assertThrows(make({ automaticExtensionThreshold: -1 }), RangeError);
  assertThrows(make({ Redis: {} }), TypeError, "Redis must be a class");
  assertThrows(
    make({ retryOptions: { minTimeout: 5, maxTimeout: 4 } }),
    RangeError,
    "minTimeout must be at most maxTimeout",
  );
  assertThrows(() => new RedisMutex(undefined!), TypeError);
  const lock = make({})();
  await assertRejects(() => lock.lock([]), RangeError, "at least one resource");
  await assertRejects(() => lock.lock(""), RangeError);
  await assertRejects(() => lock.lock(["a", 1 as never]), TypeError);
  await assertRejects(() => lock.checkLock([]), RangeError);
  await assertRejects(() => lock.lock("a", { lockTimeout: 0 }), RangeError);
  await assertRejects(() => lock.lock("a", null!), TypeError);
  await assertRejects(() => lock.withLock("a", undefined!), TypeError);
  await assertRejects(
    () => lock.withLock("a", () => {}, { automaticExtensionThreshold: -1 }),
    RangeError,
  );
  await lock.close();
});

test("a server failure is reported as LockBackendError, not as LOCKED", async () => {
  const client = {
    port: await freePort(),
    maxRetriesPerRequest: 0,
    retryStrategy: () => null,
  };
  for (
    const attempt of [
      (lock: RedisMutex) => lock.lock("a", { retryOptions: NO_RETRIES }),
      (lock: RedisMutex) => lock.withLock("a", () => {}),
      (lock: RedisMutex) => lock.checkLock("a"),
    ]
  ) {
    await using lock = new RedisMutex({ client });
    const error = await assertRejects(() => attempt(lock), LockError);
    assertInstanceOf(error, LockBackendError);
    assertEquals(error.name, "LockBackendError");
  }
});

test("LockedError says whether this process holds the lock", async () => {
  const retryOptions = { retries: 0 };
  const mutex = new RedisMutex({ client: memory(), retryOptions });
  await mutex.lock("a");
  for (const call of [() => mutex.lock("a"), () => mutex.checkLock("a")]) {
    assertEquals((await assertRejects(call, LockedError)).isHeldHere, true);
  }
  await mutex.close();
});

test("if fn finds another lock taken, once() names that lock to all its callers", async () => {
  const mutex = new RedisMutex({ client: memory({ clock: new FakeClock() }) });
  const inner = () => mutex.lock("inner", { retryOptions: { retries: 0 } });
  await inner();
  const call = () =>
    assertRejects(
      () => mutex.once("outer", inner, { keepMs: 0 }),
      LockedError,
      "inner",
    );
  await Promise.all([call(), call()]);
});
