/** `Lock` runs the examples of `@upstash/lock`, and has the same defaults, results and errors. */
import { assert, assertEquals, assertRejects, assertThrows } from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  forceRelease,
  inspectLock,
  LockBackendError,
  type LockTarget,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Lock } from "@dreamer/utils/lock/upstash";
import { allFeatures, resolveBackend } from "../../../../src/api/connect.ts";
import { clients } from "../../../support/redis/clients.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { useRedis } from "../../../support/servers.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { test, timersEnd, timersLeft } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { assertLease, onClock, type World, worlds } from "../worlds.ts";

const server = useRedis();

const LISTENS_ON = "a waiter stays subscribed for a second";

/** Retry options for a single attempt. */
const ONCE = { attempts: 1 };
/** Retry options that wait for 40 s. */
const PATIENT = { attempts: 401, delay: 100 };

/** Returns the remaining lease of `key` on the server, in milliseconds. */
async function leftMs(on: LockTarget, key: string): Promise<number> {
  const { leftMs } = await resolveBackend(on, allFeatures).inspect!(key);
  return leftMs ?? 0;
}

/** Runs PEXPIRETIME. Before Redis 7, it adds PTTL to the time, both read in one millisecond. */
const EXPIRE_TIME = `local at = redis.pcall("PEXPIRETIME", KEYS[1])
if type(at) == "number" then return at end
local function now()
  local time = redis.call("TIME")
  return time[1] * 1000 + math.floor(time[2] / 1000)
end
while true do
  local before, left = now(), redis.call("PTTL", KEYS[1])
  if now() == before then return before + left end
end`;

/** Returns when the lease of `key` ends, on the server's clock. */
async function endOf(on: LockTarget, key: string): Promise<number> {
  if (resolveBackend(on).name !== "memory") {
    return Number(await server.command("EVAL", EXPIRE_TIME, 1, key));
  }
  // Repeat until the remaining lease and the time were read at almost the same moment.
  while (true) {
    const before = performance.now();
    const left = await leftMs(on, key);
    if (performance.now() - before < 0.2) return before + left;
  }
}

/** Asserts that two times are equal, apart from rounding. */
function same(actual: number, expected: number): void {
  assert(Math.abs(actual - expected) < 2, `${actual}, and not ${expected}`);
}

for (const { name, open } of worlds) {
  const inWorld = (title: string, fn: (world: World) => Promise<void>) =>
    test(`${name}: ${title}`, async () => {
      await using world = await open(server);
      await fn(world);
    }, { allowTimers: LISTENS_ON });

  inWorld("the example of @upstash/lock runs", async ({ on, other }) => {
    const log: string[] = [];
    const Redis = { fromEnv: () => on };
    const criticalSection = async () => {
      log.push("in");
      await sleep(5);
      log.push("out");
    };
    async function handleOperation() {
      const lock = new Lock({
        id: "unique-lock-id",
        redis: Redis.fromEnv(),
      });

      if (await lock.acquire()) {
        // Perform your critical section that requires mutual exclusion
        await criticalSection();
        await lock.release();
      } else {
        // handle lock acquisition failure
        log.push("failed");
      }
    }
    await handleOperation();
    await handleOperation();
    assertEquals(log, ["in", "out", "in", "out"]);

    const stranger = new Lock({ id: "unique-lock-id", redis: other });
    assert(await stranger.acquire());
    await handleOperation();
    assertEquals(log.at(-1), "failed");
    assert(await stranger.release());
  });

  inWorld(
    "a lock expires after its lease, which is 10 s by default",
    async ({ on }) => {
      const plain = new Lock({ id: "lease", redis: on });
      assertEquals(plain.id, "lease");
      const since = performance.now();
      assert(await plain.acquire());
      await assertLease(on, "lease", 10_000, since);
      assert(await plain.release());
      const clock = new FakeClock();
      const redis = onClock(on, clock);
      const own = new Lock({ id: "lease", redis, lease: 300, retry: ONCE });
      assert(await own.acquire());
      await clock.advance(300);
      const retry = { attempts: 50 };
      assertEquals(await plain.acquire({ retry }), true); // The short lease expires.
      assertEquals(await own.getStatus(), "FREE");
      assertEquals(await own.release(), false);
      assertEquals(await own.extend(100), false);
      assertEquals(await plain.getStatus(), "ACQUIRED");
      assert(await plain.release());
    },
  );

  inWorld(
    "the options of acquire() apply to that call only",
    async ({ on }) => {
      const lock = new Lock({ id: "once", redis: on, lease: 120_000 });
      const since = performance.now();
      assert(await lock.acquire({ lease: 60_000 }));
      await assertLease(on, "once", 60_000, since);
      const rival = new Lock({
        id: "once",
        redis: on,
        retry: { attempts: 50 },
      });
      assertEquals(await rival.acquire({ retry: ONCE }), false);
      assert(await lock.release());
      assert(await lock.acquire());
      await assertLease(on, "once", 120_000, since);
      assert(await lock.release());
    },
  );

  inWorld(
    "release() returns true only if it freed the lock",
    async ({ on, other }) => {
      const lock = new Lock({ id: "free", redis: on, retry: ONCE });
      assertEquals(await lock.release(), false); // never acquired
      assert(await lock.acquire());
      assertEquals(await lock.release(), true);
      assertEquals(await lock.release(), false);
      const rival = new Lock({ id: "free", redis: other });
      assert(await lock.acquire());
      await forceRelease(on, "free");
      assert(await rival.acquire());
      assertEquals(await lock.release(), false);
      assertEquals(await rival.getStatus(), "ACQUIRED");
      assert(await rival.release());
    },
  );

  inWorld(
    "getStatus() is ACQUIRED only for the holder",
    async ({ on, other }) => {
      const lock = new Lock({ id: "status", redis: on });
      const rival = new Lock({ id: "status", redis: other });
      assertEquals(await lock.getStatus(), "FREE");
      assert(await lock.acquire());
      assertEquals(await lock.getStatus(), "ACQUIRED");
      assertEquals(await rival.getStatus(), "FREE");
      assert(await lock.release());
      assertEquals(await lock.getStatus(), "FREE");
    },
  );

  inWorld(
    "a second acquire() fails, and the lock stays held",
    async ({ on }) => {
      const lock = new Lock({ id: "again", redis: on, retry: ONCE });
      assert(await lock.acquire());
      assertEquals(await lock.acquire(), false);
      assertEquals(await lock.acquire({ uuid: "other" }), false);
      assertEquals(await lock.getStatus(), "ACQUIRED");
      assert(await lock.extend(100));
      assert(await lock.release());
    },
  );

  inWorld(
    "extend() adds the exact amount, to the current lease only",
    async ({ on }) => {
      const lock = new Lock({ id: "extend", redis: on, lease: 120_000 });
      assertEquals(await lock.extend(100), false); // never acquired
      assert(await lock.acquire());
      const before = await endOf(on, "extend");
      assert(await lock.extend(1_500));
      same(await endOf(on, "extend"), before + 1_500);
      assert(await lock.extend(0.4));
      assert(await lock.extend(0));
      assert(await lock.extend(-61_500));
      same(await endOf(on, "extend"), before - 60_000);
      assert(await lock.extend(1_000));
      same(await endOf(on, "extend"), before - 59_000);
      assert(await lock.extend(200_000));
      same(await endOf(on, "extend"), before + 141_000);
      assert(await lock.release());
      const since = performance.now();
      assert(await lock.acquire());
      await assertLease(on, "extend", 120_000, since);
      assert(await lock.extend(-120_000));
      assertEquals(await lock.getStatus(), "FREE");
      assertEquals(await lock.extend(10), false);
      assertEquals(await lock.release(), false);
    },
  );

  inWorld("an extended lock outlasts its original lease", async ({ on }) => {
    const clock = new FakeClock();
    const redis = onClock(on, clock);
    const lock = new Lock({ id: "outlast", redis, lease: 60_000 });
    const since = performance.now();
    assert(await lock.acquire());
    assert(await lock.extend(100_000));
    await assertLease(on, "outlast", 160_000, since);
    await clock.advance(61_000);
    assertEquals(await lock.getStatus(), "ACQUIRED");
    assert(await lock.extend(-2_000));
    assert(await lock.release());
  });

  inWorld("a uuid is the value of the key", async ({ on, other }) => {
    const lock = new Lock({ id: "uuid", redis: on, retry: ONCE });
    for (const uuid of ["12345", "{}", "true", "a 7 b", "0@0"]) {
      const since = performance.now();
      assert(await lock.acquire({ uuid }));
      assertEquals(
        (await resolveBackend(on, allFeatures).inspect!("uuid")).owner,
        uuid,
      );
      assertEquals(await lock.getStatus(), "ACQUIRED");
      await assertLease(on, "uuid", 10_000, since);
      // Using the same uuid doesn't make another instance the holder.
      const twin = new Lock({ id: "uuid", redis: other, retry: ONCE });
      assertEquals(await twin.acquire({ uuid }), false);
      assertEquals(await lock.acquire({ uuid }), false);
      assertEquals(await twin.release(), false);
      assert(await lock.extend(500));
      assert(await lock.release());
    }
    assertEquals((await inspectLock(on, "uuid")).held, false);
  });

  inWorld(
    "a waiter with a uuid gets the lock under that uuid",
    async ({ on, other }) => {
      const lock = new Lock({ id: "uuid-line", redis: on });
      assert(await lock.acquire());
      const rivals = [on, other, other].map((redis, i) => {
        const rival = new Lock({ id: "uuid-line", redis, retry: PATIENT });
        return rival.acquire({ uuid: `rival-${i}` }).then(async (isMine) => {
          const { owner } = await resolveBackend(on, allFeatures).inspect!(
            "uuid-line",
          );
          assertEquals(owner, `rival-${i}`);
          return isMine && await rival.release();
        });
      });
      assert(await lock.release());
      assertEquals(await Promise.all(rivals), [true, true, true]);
    },
  );

  inWorld("waiters get the lock in order", async (world) => {
    const { on, other } = world;
    const first = new Lock({ id: "line", redis: on });
    assert(await first.acquire());
    const order: number[] = [];
    const waiters: Promise<void>[] = [];
    for (const i of [0, 1, 2]) {
      const lock = new Lock({ id: "line", redis: other, retry: PATIENT });
      waiters.push(
        lock.acquire().then(async (isMine) => {
          assert(isMine);
          order.push(i);
          assert(await lock.release());
        }),
      );
      // Replies arrive in order, so the waiter is queued after these round trips.
      for (let times = 0; times < 3; times++) await inspectLock(other, "line");
    }
    assert(await first.release());
    await Promise.all(waiters);
    assertEquals(order, [0, 1, 2]);
  });

  inWorld(
    "acquire() fails with 0 attempts, and doesn't wait with 1",
    async ({ on }) => {
      const none = new Lock({ id: "none", redis: on, retry: { attempts: 0 } });
      assertEquals(await none.acquire(), false);
      assertEquals((await inspectLock(on, "none")).held, false);
      const lock = new Lock({ id: "none", redis: on });
      assert(await lock.acquire());
      const retry = { attempts: 1, delay: 60_000 };
      assertEquals(await lock.acquire({ retry }), false);
      assert(await lock.release());
    },
  );

  inWorld("a Lock and acquireLock() exclude each other", async ({ on }) => {
    const lock = new Lock({ id: "shared", redis: on, retry: ONCE });
    await using held = await acquireLock(on, "shared");
    assertEquals(await lock.acquire(), false);
    await held.release();
    assert(await lock.acquire());
    const never = { throwOnFail: false } as const;
    assertEquals(await acquireLock(on, "shared", never), null);
    assert(await lock.release());
  });
}

test("a Lock works on a quorum, with or without a uuid", async () => {
  const clock = new FakeClock();
  const redis = redlock([1, 2, 3].map(() => memory({ clock })));
  const lock = new Lock({ id: "quorum", redis, lease: 2_000 });
  // On a quorum, each extension loses the margin for clock drift.
  const assertLeft = async (ms: number) => {
    const actual = await leftMs(redis, "quorum");
    assert(actual <= ms && actual > ms - 100, `${actual} ms, and not ${ms}`);
  };
  assert(await lock.acquire({ uuid: "a" }));
  assertEquals((await redis.inspect!("quorum")).owner, "a");
  assert(await lock.release());
  assert(await lock.acquire());
  assert(await lock.extend(1_500));
  await assertLeft(3_500);
  assert(await lock.extend(-2_000));
  await assertLeft(1_500);
  assert(await lock.release());
});

test("releasing a lock with a uuid ends the subscription", async () => {
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  await using opened = await open(server.url);
  const config = { id: "ears", lease: 600_000, retry: PATIENT };
  const lock = new Lock({ ...config, redis: opened.client });
  assert(await lock.acquire());
  const named = new Lock({ ...config, redis: opened.client });
  const acquired = named.acquire({ uuid: "named" });
  const inboxes = () => server.command("PUBSUB", "CHANNELS", "lock:inbox:*");
  await until(
    "the waiter has subscribed",
    async () => (await inboxes() as string[]).length > 0,
  );
  await lock.release();
  assert(await acquired);
  assert(await named.release());
  // The lease is too long for its expiry to end the subscription before until() gives up.
  const isQuiet = async () => (await inboxes() as string[]).length === 0;
  await until("the subscription has ended", isQuiet);
});

test("a command that is resent after a lost reply leaves no lock without a holder", async () => {
  // This client sends every command twice, as a client does after a lost reply.
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  await using opened = await open(server.url);
  const client = opened.client as {
    set(...args: unknown[]): Promise<unknown>;
    eval: unknown;
    evalsha(...args: unknown[]): Promise<unknown>;
    call: unknown;
  };
  const twice = Object.create(client, {
    call: {
      value: async (...args: unknown[]) => {
        const call = client.call as (...args: unknown[]) => Promise<unknown>;
        await call.apply(client, args);
        return await call.apply(client, args);
      },
    },
    evalsha: {
      value: async (...args: unknown[]) => {
        await client.evalsha(...args);
        return await client.evalsha(...args);
      },
    },
    set: {
      value: async (...args: unknown[]) => {
        await client.set(...args);
        return await client.set(...args);
      },
    },
  }) as LockTarget;
  const lock = new Lock({ id: "lost", redis: twice, lease: 60_000 });
  const since = performance.now();
  assert(await lock.acquire());
  assert(await lock.extend(30_000));
  await assertLease(opened.client, "lost", 90_000, since);
  await lock.release();
  assert(await lock.acquire({ uuid: "named" }));
  assertEquals(await lock.getStatus(), "ACQUIRED");
  await lock.release();
  assertEquals((await inspectLock(opened.client, "lost")).held, false);
});

test(
  "a lost reply while setting a uuid never leads to two holders",
  async () => {
    const { open } = clients.find(({ name }) => name === "redis")!;
    await using here = await open(server.url);
    await using there = await open(server.url);
    const [key, uuid] = ["renamed", "my-own-name"];
    const client = here.client as unknown as {
      sendCommand(words: string[]): Promise<unknown>;
    };
    const { sendCommand } = client;
    let isCut = false;
    // Reject as node-redis does if its connection breaks after the server has executed a command.
    client.sendCommand = async (words) => {
      const reply = await sendCommand.call(client, words);
      if (isCut || !words.includes(uuid)) return reply;
      isCut = true;
      throw new Error("Socket closed unexpectedly");
    };
    await server.command("SCRIPT", "FLUSH");
    const standing = async (count: number) =>
      await server.command("ZCARD", `{${key}}:line`) === count;
    const first = await acquireLock(here.client, key);
    const retry = { attempts: 100 };
    const lock = new Lock({ id: key, redis: here.client, retry });
    const named = lock.acquire({ uuid });
    named.catch(() => {});
    await until("the first client is queued", () => standing(1));
    const waiting = acquireLock(here.client, key, { waitMs: 20_000 });
    let second: DistributedLock | undefined;
    void waiting.then((it) => second = it);
    const other = acquireLock(there.client, key, { waitMs: 20_000 });
    await until("the second client is queued", () => standing(2));
    await first.release();
    await assertRejects(() => named, LockBackendError);
    const theirs = await other;
    assert(theirs.isAcquired() && !second?.isAcquired(), "two holders");
    await theirs.release();
    assert(await (await waiting).release());
  },
  { allowTimers: LISTENS_ON },
);

test("every method rejects if the server is down", async () => {
  const own = await startRedis();
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  const { client, close } = await open(own.url, { offline: "fail" });
  const lock = new Lock({ id: "down", redis: client, lease: 60_000 });
  assert(await lock.acquire());
  await own.kill();
  await settle();
  await assertRejects(() => lock.getStatus(), LockBackendError);
  await assertRejects(() => lock.extend(100), LockBackendError);
  await assertRejects(() => lock.acquire(), LockBackendError);
  await assertRejects(() => lock.release(), LockBackendError);
  await own.restart();
  const isBack = () => lock.getStatus().then(() => true, () => false);
  await until("the client has reconnected", isBack);
  // The clean-up has no timer for a moment between two retries, so check twice.
  await until("the clean-up has finished", async () => {
    await sleep(30);
    return timersLeft() === 0 && await sleep(30).then(timersLeft) === 0;
  });
  await close();
  await own.stop();
  await timersEnd();
});

test("getStatus() is FREE after the server has lost its data", async () => {
  const { open } = clients.find(({ name }) => name === "ioredis")!;
  const own = await startRedis();
  const { client, close } = await open(own.url);
  const lock = new Lock({ id: "emptied", redis: client });
  assert(await lock.acquire());
  await own.command("FLUSHALL");
  assertEquals(await lock.getStatus(), "FREE");
  assertEquals(await lock.extend(100), false);
  assertEquals(await lock.release(), false);
  await close();
  await own.stop();
});

test("a bad configuration is refused before anything is sent", async () => {
  const redis = memory();
  const bad = (config: object, error: typeof TypeError | typeof RangeError) =>
    assertThrows(
      () => new Lock({ id: "bad", redis, ...config } as never),
      error,
    );
  bad({ id: 7 }, TypeError);
  bad({ id: "" }, RangeError);
  bad({ redis: {} }, TypeError);
  bad({ lease: "10" }, TypeError);
  for (const lease of [0, -1, 0.5, NaN, Infinity]) bad({ lease }, RangeError);
  bad({ retry: 3 }, TypeError);
  bad({ retry: { attempts: "3" } }, TypeError);
  bad({ retry: { attempts: 1.5 } }, RangeError);
  bad({ retry: { attempts: NaN } }, RangeError);
  bad({ retry: { delay: -1 } }, RangeError);
  // Partial retry options are valid.
  const lock = new Lock({ id: "bad", redis, retry: { delay: 5 } });
  await assertRejects(() => lock.acquire({ lease: 0 }), RangeError);
  await assertRejects(() => lock.acquire({ uuid: 7 as never }), TypeError);
  await assertRejects(() => lock.extend("7" as never), TypeError);
  await assertRejects(() => lock.extend(NaN), RangeError);
  assertEquals(await lock.getStatus(), "FREE");
});

test("an unconfirmed uuid leaves no lock behind", async () => {
  for (const how of ["lost", "in doubt"]) {
    const clock = new FakeClock();
    const on = memory({ clock });
    const { rename } = on;
    on.rename = async (...args) => {
      const verdict = await rename!.apply(on, args);
      if (how === "lost") throw new LockBackendError("k", "no reply");
      clock.stepWall(3_600_000);
      return verdict;
    };
    const lock = new Lock({ id: "k", redis: on });
    const acquiring = lock.acquire({ uuid: "my own" }).catch((error) => error);
    const outcome = await acquiring;
    if (how === "lost") assert(outcome instanceof LockBackendError);
    else assertEquals(outcome, false);
    await settle();
    assertEquals((await on.inspect!("k")).owner, undefined, how);
  }
});

test("an empty uuid is ignored", async () => {
  const on = memory();
  const lock = new Lock({ id: "k", redis: on });
  assertEquals(await lock.acquire({ uuid: "" }), true);
  assert((await on.inspect!("k")).owner);
  assertEquals(await lock.release(), true);
});

test("extend() returns false if the lock is released meanwhile", async () => {
  const redis = memory({ clock: new FakeClock() });
  const lock = new Lock({ id: "k", redis });
  await lock.acquire();
  const { prolong } = redis;
  let releasing: Promise<boolean> | undefined;
  redis.prolong = async (...args) => {
    const reply = await prolong!.apply(redis, args);
    releasing = lock.release();
    return reply;
  };
  assertEquals([await lock.extend(1_000), await releasing], [false, true]);
});

test("a negative extend() that ends a lease never releases the instance's next hold", async () => {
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
