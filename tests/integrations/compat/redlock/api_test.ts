/**
 * `Redlock` runs the examples of `@redis-kit/lock`, and has the same defaults, results and errors.
 */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertRejects,
  assertThrows,
} from "@std/assert";
import { inspect } from "node:util";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  LockBackendError,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import {
  InvalidParameterError,
  RedisConnectionError,
  Redlock,
  redlock as quorum,
  RedlockInstance,
} from "@dreamer/utils/lock/redlock";
import { clients } from "../../../support/redis/clients.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { type RedisServer, startRedis } from "../../../support/redis/server.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { after, before, test } from "../../../support/test.ts";
import {
  type SteadyTime,
  steadyTime,
} from "../../../support/time/steady_time.ts";
import { onClock, worlds } from "../worlds.ts";

const LISTENS_ON = "a waiter stays subscribed for a second";
/** Options for a single attempt. */
const ONCE = { maxRetryAttempts: 0 };

let servers: RedisServer[];
before(async () => {
  servers = await Promise.all([startRedis(), startRedis(), startRedis()]);
});
after(() => Promise.all(servers.map((server) => server.stop())));

/** The numbers of servers to test with each client. The default is both 1 and 3. */
const counts: Record<string, readonly number[]> = {
  ioredis: [1],
  redis: [3],
  upstash: [],
};
const kinds = worlds.flatMap(({ name, open }) =>
  (counts[name] ?? [1, 3]).map((count) => ({
    name: `${name} × ${count}`,
    open: () => Promise.all(servers.slice(0, count).map(open)),
  }))
);

/** Returns a target that reports the majority's state, because a single server may lag behind. */
const majority = (clients: LockTarget[]) =>
  clients.length === 1 ? clients[0] : quorum(clients);

for (const { name, open } of kinds) {
  const inWorld = (
    title: string,
    fn: (
      clients: LockTarget[],
      others: LockTarget[],
      time: SteadyTime,
    ) => Promise<void>,
  ) =>
    test(`${name}: ${title}`, async () => {
      const all = await open();
      // A quorum waits at most 500 ms for a server, and a Redlock has no option to change that.
      await using time = steadyTime(servers, 10);
      try {
        await fn(all.map(({ on }) => on), all.map(({ other }) => other), time);
      } finally {
        await Promise.all(all.map((one) => one[Symbol.asyncDispose]()));
      }
    }, { allowTimers: LISTENS_ON });

  inWorld("example: quick start", async (clients, others) => {
    const log: unknown[] = [];
    const [userId, profileData] = [123, { name: "Ann" }];
    const updateUserProfile = async (...args: unknown[]) => {
      log.push(args);
      const rival = new Redlock(others, ONCE);
      assertEquals(await rival.acquire("user:123:profile", 20_000), null);
    };

    const redlock = new Redlock(clients);
    await redlock.withLock("user:123:profile", 30000, async () => {
      // Critical section - only one process can execute this
      await updateUserProfile(userId, profileData);
    });
    assertEquals(log, [[123, { name: "Ann" }]]);
  });

  inWorld("example: manual lock management", async (clients) => {
    const redlock = new Redlock(clients, {
      retryDelayMs: 1,
      retryJitterMs: 1,
    });
    const log: unknown[] = [];
    const [orderId, items] = [456, ["a", "b"]];
    const processPayment = (id: number) => Promise.resolve(log.push(id));
    const updateInventory = (all: string[]) => Promise.resolve(log.push(all));
    const pay = async () => {
      const lock = await redlock.acquire("payment:order:456", 10000);

      if (lock) {
        try {
          await processPayment(orderId);
          await updateInventory(items);
        } finally {
          await lock.release();
        }
      } else {
        throw new Error("Could not acquire lock for payment processing");
      }
    };
    await pay();
    assertEquals(log, [456, ["a", "b"]]);
    const held = await redlock.acquire("payment:order:456", 10000);
    await assertRejects(pay, Error, "Could not acquire lock");
    assertEquals(await held?.release(), true);
  });

  inWorld("example: auto-extension", async (clients) => {
    const redlock = new Redlock(clients);
    const dataBatches = [1, 2, 3];
    const migrated: number[] = [];
    const migrateBatch = async (batch: number) => {
      await sleep(10);
      migrated.push(batch);
    };
    const lock = await redlock.acquire("data-migration", 30000);

    if (lock) {
      lock.startAutoExtension(5000); // Extend 5 seconds before expiry

      try {
        for (const batch of dataBatches) {
          await migrateBatch(batch);
        }
      } finally {
        await lock.release(); // Stops auto-extension automatically
      }
    }
    assertEquals(migrated, [1, 2, 3]);
    assertEquals(lock?.isReleased, true);
  });

  inWorld("example: custom configuration", async (clients) => {
    const redlock = new Redlock(clients, {
      driftFactor: 0.01,
      retryDelayMs: 200,
      retryJitterMs: 100,
      maxRetryAttempts: 5,
    });
    const errors: string[] = [];
    const console = { error: (...args: string[]) => errors.push(args.join()) };
    const performCriticalOperation = () => Promise.reject(new Error("broken"));
    try {
      await redlock.withLock("critical-resource", 60000, async () => {
        await performCriticalOperation();
      });
    } catch (error) {
      console.error("Lock operation failed:", (error as Error).message);
    }
    assertEquals(errors, ["Lock operation failed:,broken"]);
    const lock = await new Redlock(clients, ONCE)
      .acquire("critical-resource", 20_000);
    assertEquals(await lock?.release(), true);
  });

  inWorld("a lock reports its keys, state and expiration", async (clients) => {
    const redlock = new Redlock(clients);
    const startedAt = Date.now();
    const lock = await redlock.acquire("state", 60_000);
    assertInstanceOf(lock, RedlockInstance);
    assert(lock.isValid && !lock.isReleased && !lock.isExpired);
    assertEquals(lock.resourceKey, "state");
    assertEquals(lock.resourceKeys, ["state"]);
    lock.resourceKeys.push("mine");
    assertEquals(lock.resourceKeys, ["state"]);
    const leftMs = lock.expirationTime.getTime() - Date.now();
    const elapsedMs = Date.now() - startedAt;
    assert(leftMs <= 59_400 && leftMs > 59_000 - elapsedMs, `${leftMs} ms`);
    lock.expirationTime.setTime(0);
    assert(lock.isValid);
    assertEquals(await lock.release(), true);
    assert(!lock.isValid && lock.isReleased && !lock.isExpired);
    assertEquals(await lock.release(), true);
    await assertRejects(
      () => lock.extend(),
      Error,
      "Cannot extend a released lock",
    );
    assertThrows(
      () => lock.startAutoExtension(),
      Error,
      "Cannot start auto-extension on a released lock",
    );
    lock.stopAutoExtension();
  });

  inWorld(
    "for a taken key, acquire() returns null and withLock() rejects",
    async (clients, others) => {
      const redlock = new Redlock(clients);
      const rival = new Redlock(others, ONCE);
      const lock = await redlock.acquire(["a", "b"], 20_000);
      assertEquals(await rival.acquire("a", 20_000), null);
      assertEquals(await rival.acquire(["b", "c"], 20_000), null);
      const never = () => Promise.reject(new Error("called"));
      const error = await assertRejects(
        () => rival.withLock("a", 20_000, never),
        LockNotAcquiredError,
      );
      assertEquals(error.message, "Failed to acquire lock for resource: a");
      await assertRejects(
        () => rival.withLock(["c", "b"], 20_000, never),
        LockNotAcquiredError,
        "Failed to acquire lock for resource: [c, b]",
      );
      // The failed attempts have left "c" free.
      const free = await redlock.acquire("c", 20_000);
      assertEquals(await free?.release(), true);
      assertEquals(await lock?.release(), true);
    },
  );

  inWorld(
    "several keys are one lock, sorted and deduplicated",
    async (clients) => {
      const redlock = new Redlock(clients, ONCE);
      const lock = await redlock.acquire(["b", "a", "b"], 20_000);
      assertEquals(lock?.resourceKeys, ["a", "b"]);
      assertEquals(lock?.resourceKey, "a");
      assert(await lock!.extend(60_000));
      for (const key of ["a", "b"]) {
        const { remainingMs = 0 } = await inspectLock(majority(clients), key);
        assert(remainingMs > 20_000, `${remainingMs} ms`);
      }
      assertEquals(await lock?.release(), true);
      assertEquals((await inspectLock(majority(clients), "b")).held, false);
    },
  );

  inWorld("extend() replaces the remaining lease", async (clients) => {
    const lock = await new Redlock(clients).acquire("extend", 20_000);
    const leftMs = async () =>
      (await inspectLock(majority(clients), "extend")).remainingMs ?? 0;
    assert(await lock!.extend(80_000));
    assert(await leftMs() > 60_000);
    const known = lock!.expirationTime.getTime() - Date.now();
    assert(known <= 79_200, `${known} ms`);
    assert(await lock!.extend());
    assert(await leftMs() <= 20_000);
    await Promise.all(clients.map((one) => forceRelease(one, "extend")));
    assertEquals(await lock!.extend(), false);
    assert(!lock!.isValid && lock!.isExpired);
    assertEquals(await lock!.release(), false);
  });

  inWorld("an expired lock stays expired", async (clients, others, time) => {
    const lock = await new Redlock(clients).acquire("expire", 200);
    const next = await new Redlock(others, { maxRetryAttempts: 20 })
      .acquire("expire", 20_000);
    time.catchUp();
    assert(next?.isValid);
    assert(!lock?.isValid && lock?.isExpired && !lock.isReleased);
    assert(lock.expirationTime.getTime() <= Date.now());
    assertEquals(await lock.extend(), false);
    assertEquals(await lock.release(), false);
    assertEquals(await next.release(), true);
  });

  inWorld("withLock() rejects after a loss", async (clients) => {
    const redlock = new Redlock(clients);
    await assertRejects(
      () =>
        redlock.withLock("lost", 20_000, async () => {
          await Promise.all(clients.map((one) => forceRelease(one, "lost")));
        }),
      LockLostError,
    );
    const boom = new Error("fn's own");
    const thrown = await redlock.withLock("lost", 20_000, async () => {
      await Promise.all(clients.map((one) => forceRelease(one, "lost")));
      throw boom;
    }).catch((error) => error);
    assertEquals(thrown, boom);
  });

  inWorld("a Redlock and acquireLock() exclude each other", async (clients) => {
    const redlock = new Redlock(clients, ONCE);
    const on = majority(clients);
    await using held = await acquireLock(on, "shared");
    assertEquals(await redlock.acquire("shared", 20_000), null);
    await held.release();
    const lock = await redlock.acquire("shared", 20_000);
    const never = { throwOnFail: false } as const;
    assertEquals(await acquireLock(on, "shared", never), null);
    assertEquals(await lock?.release(), true);
  });

  // For memory(), lease_test.ts has the same test.
  if (name.startsWith("memory")) continue;
  inWorld("withLock() outlives its ttl", async (clients, others) => {
    const log: string[] = [];
    const clock = new FakeClock();
    const result = await new Redlock(clients.map((on) => onClock(on, clock)))
      .withLock("long", 20_000, async (...args: unknown[]) => {
        assertEquals(args, []);
        while (clock.now() < 28_000) {
          await clock.advance(100);
          // A round trip lets the servers reply to a renewal.
          await Promise.all(clients.map((on) => inspectLock(on, "long")));
        }
        const rival = new Redlock(others, ONCE);
        assertEquals(await rival.acquire("long", 20_000), null);
        log.push("done");
        return 42;
      });
    assertEquals([result, ...log], [42, "done"]);
    const lock = await new Redlock(others, ONCE).acquire("long", 20_000);
    assertEquals(await lock?.release(), true);
  });
}

test("with two servers, a lock needs both", async () => {
  const clock = new FakeClock();
  const [a, b] = [memory({ clock }), memory({ clock })];
  const redlock = new Redlock([a, b], ONCE);
  const lock = await redlock.acquire("both", 1_000);
  for (const on of [a, b]) assert((await inspectLock(on, "both")).held);
  assertEquals(await lock!.release(), true);
  await using held = await acquireLock(b, "both");
  assertEquals(await redlock.acquire("both", 1_000), null);
  assert(held.isAcquired());
  assertEquals((await inspectLock(a, "both")).held, false);
});

test("withLock() rethrows a LockBackendError of fn unchanged", async () => {
  const redlock = new Redlock([memory({ clock: new FakeClock() })]);
  const own = new LockBackendError("other", "fn's own");
  const error = await redlock.withLock("fn", 1_000, () => Promise.reject(own))
    .catch((error) => error);
  assertEquals(error, own);
});

test("the error for a bad parameter has its name, value and type", async () => {
  const on = memory({ clock: new FakeClock() });
  const bad = (parameter: string, expected: string, fn: () => unknown) => {
    const error = assertThrows(fn, InvalidParameterError);
    assertInstanceOf(error, TypeError);
    assertEquals([error.parameter, error.name], [parameter, "RedisLockError"]);
    const { value } = error;
    const shown = parameter === "redisClients" ? /\(.*\)$/ : `(${value})`;
    const text =
      `Invalid ${parameter}: expected ${expected}, got ${typeof value} `;
    assert(error.message.startsWith(text), error.message);
    if (typeof shown === "string") assertEquals(error.message, text + shown);
  };
  const expected = "non-empty array of Redis clients";
  bad("redisClients", expected, () => new Redlock([]));
  const url = "redis://:secret@host";
  bad("redisClients", expected, () => new Redlock(url as never));
  const error = assertThrows(() => new Redlock(url as never));
  assert(!String(error).includes("secret"));
  for (const driftFactor of [-0.1, 0.2, NaN, "0"]) {
    bad("driftFactor", "number between 0 and 0.1", () => {
      new Redlock([on], { driftFactor: driftFactor as number });
    });
  }
  const names = ["retryDelayMs", "retryJitterMs", "maxRetryAttempts"] as const;
  for (const name of names) {
    for (const value of [-1, NaN, "3"]) {
      bad(name, "non-negative number", () => {
        new Redlock([on], { [name]: value });
      });
    }
  }
  for (const automaticExtensionThreshold of [0, NaN, 1.5]) {
    bad("automaticExtensionThreshold", "positive integer", () => {
      new Redlock([on], { automaticExtensionThreshold });
    });
  }
  for (const others of [[], [memory(), memory()]]) {
    const clients = [...others, null as never];
    const name = `redisClients[${others.length}] must be a Redis client`;
    assertThrows(() => new Redlock(clients), TypeError, name);
  }
  const members = [memory(), undefined as never, memory()];
  assertThrows(() => quorum(members), TypeError, "targets[1] must be");
  assertThrows(() => new Redlock([on, on]), RangeError, "once");

  const redlock = new Redlock([on], ONCE);
  const badly = async (parameter: string, fn: () => Promise<unknown>) => {
    const error = await assertRejects(fn, InvalidParameterError);
    assertEquals(error.parameter, parameter);
  };
  // An object without a prototype throws when it is converted to a string.
  const bare = Object.create(null) as never;
  await badly("key", () => redlock.acquire("", 1_000));
  await badly("key", () => redlock.acquire("  ", 1_000));
  await badly("keys", () => redlock.acquire([], 1_000));
  await badly("keys", () => redlock.acquire(7 as never, 1_000));
  await badly("keys[1]", () => redlock.acquire(["a", ""], 1_000));
  await badly("keys[0]", () => redlock.acquire([7 as never], 1_000));
  await badly("keys[0]", () => redlock.acquire([bare], 1_000));
  const odd = [bare, [bare] as never, Symbol("ms") as never];
  for (const ttlMs of [0, -1, 1.5, NaN, Infinity, "1000" as never, ...odd]) {
    await badly("ttlMs", () => redlock.acquire("a", ttlMs));
    const fn = () => Promise.resolve();
    await badly("ttlMs", () => redlock.withLock("a", ttlMs, fn));
  }
  await badly("fn", () => redlock.withLock("a", 1_000, null as never));
  await badly("extensionThresholdMs", () => {
    const options = { extensionThresholdMs: 0 };
    return redlock.withLock("a", 1_000, () => Promise.resolve(), options);
  });
  const lock = await redlock.acquire("a", 1_000);
  await badly("newTtlMs", () => lock!.extend(0));
  bad("thresholdMs", "positive integer", () => lock!.startAutoExtension(NaN));
  assertEquals(await lock!.release(), true);
});

test("RedisConnectionError keeps its cause", () => {
  const cause = new Error("no");
  const error = new RedisConnectionError("acquire", cause);
  assertEquals(error.message, "Redis operation 'acquire' failed: no");
  assertEquals([error.cause, error.name], [cause, "RedisLockError"]);
  const plain = new RedisConnectionError("extend");
  assertEquals(plain.message, "Redis operation 'extend' failed: Unknown error");
});

test("one lock can have nine thousand keys", async () => {
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  await using opened = await open(servers[0].url);
  const keys = Array.from({ length: 9_000 }, (_, i) => `many:${i}`);
  const redlock = new Redlock([opened.client], ONCE);
  const lock = await redlock.acquire(keys, 60_000);
  assertEquals(await redlock.acquire("many:8999", 60_000), null);
  assertEquals(lock?.resourceKeys.length, 9_000);
  assertEquals(await lock?.release(), true);
});

test("logging the error for a misplaced URL or client reveals no password", () => {
  const client = { options: { password: "hidden" } };
  for (const given of ["redis://:hidden@127.0.0.1:1", client]) {
    const make = () => new Redlock(given as never);
    const error = assertThrows(make, InvalidParameterError);
    const logged = inspect(error, { showHidden: true }) + JSON.stringify(error);
    assert(!logged.includes("hidden"), logged);
    assertEquals(error.value, given);
  }
});

test("the error for many keys names the first few and their number", async () => {
  const redlock = new Redlock([memory()], { maxRetryAttempts: 0 });
  const keys = Array.from({ length: 1_000 }, (_, i) => `k${i}`);
  const { message } = await redlock.withLock(
    "k7",
    30_000,
    () =>
      assertRejects(
        () => redlock.withLock(keys, 30_000, () => Promise.resolve()),
        LockNotAcquiredError,
      ),
  );
  assertEquals(
    message,
    "Failed to acquire lock for resource: [k0, k1, k2, k3, k4, … (1000 keys)]",
  );
});
