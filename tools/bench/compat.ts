/**
 * Compares other libraries with our implementations of their APIs. Both get the same calls and
 * the same client, first on a free lock and then on one with many waiters.
 */
import type { LockTarget } from "../../mod.ts";
import { type Cell, inRounds, type Report, type Settings } from "./harness.ts";
import { load } from "./ours.ts";

const TTL_MS = 10_000;
const WAITERS = 64;
/** A limit on retries that no run reaches. */
const MANY = 10_000;

/** One implementation of an API. */
interface Subject {
  readonly name: string;
  /** Waits for `key` with the API's default retry delay, and releases it. */
  hold(key: string): Promise<void>;
}

/** Two implementations of the same API. The first is the original, or a stand-in for it. */
interface Pair {
  readonly api: string;
  /** Set if the API's retry delays would keep the last waiter waiting for hours. */
  readonly isTooSlowToWait?: true;
  readonly subjects: readonly [Subject, Subject];
  close(): Promise<unknown>;
}

export async function compat(
  { url, quick }: Settings,
): Promise<readonly Report[]> {
  const alone: Record<string, Cell>[] = [];
  const waiting: Record<string, Cell>[] = [];
  for (const open of [upstash, redisKit, redisMutex]) {
    const { api, isTooSlowToWait, subjects, close } = await open(url);
    try {
      const uncontended = (subject: Subject) => meanLatency(subject, 100);
      for (const subject of subjects) await meanLatency(subject, 2_000);
      const durations = await inRounds(subjects, quick ? 5 : 61, uncontended);
      for (const [i, { name }] of subjects.entries()) {
        const { ratio, absolute } = durations[i];
        alone.push({
          api,
          lock: name,
          "relative to the original": i === 0 ? 1 : ratio,
          "µs": absolute.median,
        });
      }
      if (isTooSlowToWait) continue;
      const served = await inRounds(subjects, quick ? 1 : 5, lastServed);
      for (const [i, { name }] of subjects.entries()) {
        const lock = { api, lock: name };
        const last = served[i];
        const { q1, median, q3 } = last.ratio;
        const times = { q1: 1 / q3, median: 1 / median, q3: 1 / q1 };
        waiting.push({
          ...lock,
          "speedup": i === 0 ? 1 : times,
          "ms": last.absolute.median,
        });
      }
    } finally {
      await close();
    }
  }
  return [{
    name: "compat",
    title: "Other libraries' APIs, one free lock: mean time to acquire and " +
      "release, lower is better; medians of rounds of 100 locks",
    rows: alone,
  }, {
    name: "compat_waiting",
    title: `Other libraries' APIs, ${WAITERS} waiters on one key with each ` +
      "API's default retry delay: time until all have had the lock",
    rows: waiting,
  }];
}

/** Returns the mean time to acquire and release the lock, in microseconds. */
async function meanLatency(subject: Subject, count: number): Promise<number> {
  const startedAt = performance.now();
  for (let i = 0; i < count; i++) await subject.hold("bench:compat");
  return (performance.now() - startedAt) / count * 1_000;
}

/** Returns the time until all waiters have had the lock, in milliseconds. */
async function lastServed(subject: Subject): Promise<number> {
  const startedAt = performance.now();
  const all = Array.from(
    { length: WAITERS },
    () => subject.hold("bench:compat:queue"),
  );
  await Promise.all(all);
  return performance.now() - startedAt;
}

function assertHeld(isHeld: boolean): void {
  if (!isHeld) throw new Error("The lock was not acquired, or was lost");
}

/** The original expects an Upstash client, so it gets an adapter around the same connection. */
async function upstash(url: string): Promise<Pair> {
  const { Redis } = await importPackage<IoredisPackage>("ioredis");
  const client = new Redis(url);
  const redis = {
    set: (key: string, value: string, { px }: { px: number }) =>
      client.set(key, value, "PX", px, "NX"),
    get: (key: string) => client.get(key),
    eval: (lua: string, keys: string[], args: string[]) =>
      client.eval(lua, keys.length, ...keys, ...args),
  };
  const subject = (name: string, { Lock }: UpstashPackage, redis: object) => ({
    name,
    async hold(id: string) {
      const retry = { attempts: MANY, delay: 100 };
      const lock = new Lock({ id, redis, lease: TTL_MS, retry });
      assertHeld(await lock.acquire());
      assertHeld(await lock.release());
    },
  });
  return {
    api: "@upstash/lock on ioredis 6",
    subjects: [
      subject("the original", await importPackage("@upstash/lock"), redis),
      subject("ours", await load("../../src/compat/upstash.ts"), client),
    ],
    close: () => client.quit(),
  };
}

async function redisKit(url: string): Promise<Pair> {
  const { createClient } = await importPackage<NodeRedisPackage>("redis");
  const client = createClient({ url });
  await client.connect();
  const subject = (name: string, { Redlock }: RedisKitPackage) => {
    const redlock = new Redlock([client], { maxRetryAttempts: MANY });
    return {
      name,
      async hold(key: string) {
        const lock = await redlock.acquire(key, TTL_MS);
        assertHeld(await lock?.release() === true);
      },
    };
  };
  return {
    api: "@redis-kit/lock on node-redis 5",
    subjects: [
      subject("the original", await importPackage("@redis-kit/lock")),
      subject("ours", await load("../../src/compat/redlock.ts")),
    ],
    close: () => client.close(),
  };
}

/**
 * The original isn't available. According to its documentation, it acquires a key with one
 * script and releases it with one DEL, so those two commands stand in for it. Its waiters all
 * retry together after 1, 2, 4, 8 and more seconds.
 */
async function redisMutex(url: string): Promise<Pair> {
  const { Redis } = await importPackage<IoredisPackage>("ioredis");
  const client = new Redis(url);
  const lua = `
    if redis.call("exists", KEYS[1]) == 1 then return 0 end
    redis.call("set", KEYS[1], ARGV[1], "PX", ARGV[2])
    return 1`;
  const sha = await client.script("LOAD", lua);
  const { RedisMutex } = await load<RedisMutexPackage>(
    "../../src/compat/redis_mutex.ts",
  );
  const mutex = new RedisMutex({ client, lockTimeout: TTL_MS });
  return {
    api: "@trellisorg/distributed-lock on ioredis 6",
    isTooSlowToWait: true,
    subjects: [
      {
        name: "its two commands, bare",
        async hold(key) {
          const id = crypto.randomUUID();
          assertHeld(await client.evalsha(sha, 1, key, id, TTL_MS) === 1);
          assertHeld(await client.del(key) === 1);
        },
      },
      {
        name: "ours",
        async hold(key) {
          const { unlock } = await mutex.lock(key);
          await unlock();
        },
      },
    ],
    close: () => client.quit(),
  };
}

/** Imports a package. The type checker doesn't follow a name that is in a variable. */
async function importPackage<Package>(name: string): Promise<Package> {
  return await import(name);
}

interface IoredisPackage {
  Redis: new (url: string) => LockTarget & {
    set(...args: (string | number)[]): Promise<unknown>;
    get(key: string): Promise<unknown>;
    eval(...args: (string | number)[]): Promise<unknown>;
    evalsha(...args: (string | number)[]): Promise<unknown>;
    del(key: string): Promise<unknown>;
    script(subcommand: "LOAD", lua: string): Promise<string>;
    quit(): Promise<unknown>;
  };
}

interface NodeRedisPackage {
  createClient(options: { url: string }): LockTarget & {
    connect(): Promise<unknown>;
    close(): Promise<unknown>;
  };
}

interface UpstashPackage {
  Lock: new (config: object) => {
    acquire(): Promise<boolean>;
    release(): Promise<boolean>;
  };
}

interface RedisMutexPackage {
  RedisMutex: new (options: object) => {
    lock(key: string): Promise<{ unlock(): Promise<void> }>;
  };
}

interface RedisKitPackage {
  Redlock: new (clients: LockTarget[], options: object) => {
    acquire(key: string, ttlMs: number): Promise<
      { release(): Promise<boolean> } | null
    >;
  };
}
