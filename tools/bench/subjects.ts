/** The ways to lock one key on one Redis server, grouped by the client that they use. */
import { setTimeout as pause } from "node:timers/promises";

import type { LockTarget } from "../../mod.ts";
import { TTL_MS } from "./harness.ts";
import { acquireLock, redis } from "./ours.ts";
import {
  type Ioredis,
  type IoredisPackage,
  load,
  type NodeRedis,
  openNodeRedis,
  type RedisKitPackage,
  type RedisSemaphorePackage,
  type Redlock5Package,
  type RedlockUniversalPackage,
} from "./packages.ts";
import {
  oursWithLock,
  redisKitWithLock,
  redisSemaphoreRenewing,
  redlock5Using,
  redlockUniversalUsing,
} from "./waiting_calls.ts";

/** One way to lock a key. */
export interface Subject {
  readonly name: string;
  /** Whether `hold` waits for a taken lock. Otherwise it rejects. */
  readonly canWait: boolean;
  /**
   * Acquires `key`, calls `during` and releases the key. Rejects if the library reports that
   * the lock wasn't held. This is a single function, because one more `await` would cost as
   * much as some of the differences that we measure.
   */
  hold(key: string, during?: () => Promise<void>): Promise<void>;
}

/** The functions that set up subjects, by the subject's name. */
type Factories = Readonly<Record<string, () => Promise<Subject["hold"]>>>;

/** A subject that failed to start or to lock correctly. */
export interface Unavailable {
  readonly name: string;
  readonly reason: string;
}

/** The subjects that use one client. The first is the bare commands. */
export interface Group {
  readonly client: string;
  readonly subjects: readonly Subject[];
  readonly unavailable: readonly Unavailable[];
  close(): Promise<unknown>;
}

/** Opens the groups one at a time, and closes each before it opens the next. */
export async function* openGroups(url: string): AsyncGenerator<Group> {
  for (const open of [onIoredis, onNodeRedis6, onNodeRedis5]) {
    const group = await open(url);
    try {
      yield group;
    } finally {
      await group.close();
    }
  }
}

async function onIoredis(url: string): Promise<Group> {
  const { Redis } = await load<IoredisPackage>("ioredis");
  const client = new Redis(url);
  return await createGroup("ioredis 6", client, () => client.quit(), {
    bare: () => bareIoredis(client),
    ours: () => ours(client),
    "ours, onEvent": () => ours(redis(client, { onEvent: () => {} })),
    "ours, withLock": () => oursWithLock(client, 0),
    "redis-semaphore": () => redisSemaphore(client),
    "redlock-universal, lean": () => redlockUniversal(client, "lean"),
    "redlock-universal": () => redlockUniversal(client, "standard"),
    "redlock 5": () => redlock5(client),
  }, {
    "ours, withLock, waitMs": () => oursWithLock(client),
    "redis-semaphore, renewing": () => redisSemaphoreRenewing(client),
    "redlock-universal, lean, using": () =>
      redlockUniversalUsing(client, "lean"),
    "redlock-universal, using": () => redlockUniversalUsing(client, "standard"),
    "redlock 5, using": () => redlock5Using(client),
  });
}

async function onNodeRedis6(url: string): Promise<Group> {
  const client = await openNodeRedis("redis6", url);
  return await createGroup("node-redis 6", client, () => client.close(), {
    bare: () => bareNodeRedis(client),
    ours: () => ours(client),
  }, {
    "ours, withLock, waitMs": () => oursWithLock(client),
  });
}

/** Only for @redis-kit/lock, which requires this version. */
async function onNodeRedis5(url: string): Promise<Group> {
  const client = await openNodeRedis("redis", url);
  return await createGroup("node-redis 5", client, () => client.close(), {
    bare: () => bareNodeRedis(client),
    "@redis-kit/lock": () => redisKit(client),
  }, {
    "@redis-kit/lock, withLock": () => redisKitWithLock(client),
  });
}

/** Sets up and verifies the subjects. Another library that fails is listed with the reason. */
async function createGroup(
  client: string,
  connection: Ioredis | NodeRedis,
  close: () => Promise<unknown>,
  immediate: Factories,
  waiting: Factories = {},
): Promise<Group> {
  const subjects: Subject[] = [];
  const unavailable: Unavailable[] = [];
  for (const [name, create] of Object.entries({ ...immediate, ...waiting })) {
    try {
      const subject = { name, canWait: name in waiting, hold: await create() };
      await verify(subject, connection);
      subjects.push(subject);
    } catch (error) {
      // The comparison is pointless without the baseline or this library.
      if (/^(bare|ours)/.test(name)) throw error;
      const [reason] = String(error).split("\n");
      unavailable.push({ name, reason });
    }
  }
  return { client, subjects, unavailable, close };
}

/** Throws unless the subject really locks, so that none can win by doing nothing. */
async function verify(
  { hold }: Subject,
  connection: Ioredis | NodeRedis,
): Promise<void> {
  const key = `bench:try:${crypto.randomUUID()}`;
  const countKeys = async () => (await connection.keys(`*${key}*`)).length;
  for (let time = 0; time < 2; time++) {
    let hasSecondRun = false;
    let second: Promise<void> | undefined;
    await hold(key, async () => {
      // The second caller may be refused, or wait until the first has released the lock.
      second = hold(key, () => {
        hasSecondRun = true;
        return Promise.resolve();
      }).catch(() => {});
      await pause(100);
      if (await countKeys() === 0) {
        throw new Error("The key is not on the server");
      }
      if (hasSecondRun) throw new Error("Two callers held the same key");
    });
    await second;
    if (await countKeys() > 0) throw new Error("The key was not released");
  }
}

function assertHeld(isHeld: boolean): void {
  if (!isHeld) throw new Error("The lock was not acquired, or was lost");
}

// deno-lint-ignore require-await
async function ours(
  client: LockTarget,
): Promise<Subject["hold"]> {
  return async (key, during) => {
    const lock = await acquireLock(client, key, { ttl: TTL_MS / 1000 });
    if (during) await during();
    assertHeld(await lock.release());
  };
}

const RELEASE = `if redis.call("GET", KEYS[1]) == ARGV[1] then
return redis.call("DEL", KEYS[1]) end
return 0`;

/** The bare commands are the least that any lock on one server has to send. */
async function bareIoredis(client: Ioredis): Promise<Subject["hold"]> {
  const sha = String(await client.script("LOAD", RELEASE));
  return async (key, during) => {
    const token = crypto.randomUUID();
    assertHeld(await client.set(key, token, "PX", TTL_MS, "NX") === "OK");
    if (during) await during();
    assertHeld(await client.evalsha(sha, 1, key, token) === 1);
  };
}

async function bareNodeRedis(client: NodeRedis): Promise<Subject["hold"]> {
  const sha = await client.scriptLoad(RELEASE);
  return async (key, during) => {
    const token = crypto.randomUUID();
    assertHeld(await client.set(key, token, { NX: true, PX: TTL_MS }) === "OK");
    if (during) await during();
    const call = { keys: [key], arguments: [token] };
    assertHeld(await client.evalSha(sha, call) === 1);
  };
}

/** Creates a `Mutex` for each lock, because the constructor generates the owner. */
async function redisSemaphore(client: Ioredis): Promise<Subject["hold"]> {
  const { Mutex } = await load<RedisSemaphorePackage>("redis-semaphore");
  const options = {
    lockTimeout: TTL_MS,
    acquireAttemptsLimit: 1,
    refreshInterval: 0,
  };
  return async (key, during) => {
    const mutex = new Mutex(client, key, options);
    await mutex.acquire();
    assertHeld(mutex.isAcquired);
    if (during) await during();
    await mutex.release();
  };
}

/** Keeps one lock object for each key, as the library's documentation shows. */
async function redlockUniversal(
  client: Ioredis,
  performance: "standard" | "lean",
): Promise<Subject["hold"]> {
  const { createLock, IoredisAdapter } = await load<RedlockUniversalPackage>(
    "redlock-universal",
  );
  const adapter = new IoredisAdapter(client);
  const locks = new Map<string, ReturnType<typeof createLock>>();
  return async (key, during) => {
    let lock = locks.get(key);
    if (lock === undefined) {
      const ttl = TTL_MS;
      lock = createLock({ adapter, key, ttl, retryAttempts: 0, performance });
      locks.set(key, lock);
    }
    const handle = await lock.acquire();
    if (during) await during();
    assertHeld(await lock.release(handle));
  };
}

async function redlock5(client: Ioredis): Promise<Subject["hold"]> {
  const { default: Redlock } = await load<Redlock5Package>("redlock");
  const redlock = new Redlock([client], {
    retryCount: 0,
    automaticExtensionThreshold: 0,
  });
  return async (key, during) => {
    const lock = await redlock.acquire([key], TTL_MS);
    if (during) await during();
    // This rejects if the lock was no longer ours.
    await lock.release();
  };
}

async function redisKit(client: NodeRedis): Promise<Subject["hold"]> {
  const { Redlock } = await load<RedisKitPackage>("@redis-kit/lock");
  const redlock = new Redlock([client], { maxRetryAttempts: 0 });
  return async (key, during) => {
    const lock = await redlock.acquire(key, TTL_MS);
    if (lock === null) {
      throw new Error("The lock was not acquired, or was lost");
    }
    if (during) await during();
    assertHeld(await lock.release());
  };
}
