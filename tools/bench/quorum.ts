/**
 * Measures the time to acquire and release a free lock on a quorum of three servers, first
 * normally and then with one server stopped by SIGSTOP. The baseline sends the bare commands to
 * all servers concurrently.
 */
import type { LockTarget } from "../../mod.ts";
import {
  type RedisServer,
  startRedis,
} from "../../tests/support/redis/server.ts";
import {
  type Cell,
  inRounds,
  quantile,
  type Report,
  type Settings,
} from "./harness.ts";
import { acquireLock, redlock } from "./ours.ts";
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

const TTL_MS = 10_000;
const SERVERS = 3;
/** With one server stopped, a subject that needs longer than this is considered to hang. */
const TIMEOUT_MS = 3_000;

/** One way to lock a key on several servers. */
interface Subject {
  readonly name: string;
  hold(): Promise<void>;
}

/** The subjects that use the same kind of client. */
interface Group {
  readonly client: string;
  readonly subjects: readonly Subject[];
  readonly unavailable: readonly Readonly<{ name: string; reason: string }>[];
  close(): void;
}

export async function quorum({ quick }: Settings): Promise<Report> {
  const starting = Array.from({ length: SERVERS }, () => startRedis());
  const servers = await Promise.all(starting);
  try {
    return await compare(servers, quick ? 7 : 41);
  } finally {
    for (const server of servers) await server.stop();
  }
}

async function compare(
  servers: readonly RedisServer[],
  rounds: number,
): Promise<Report> {
  const cycles = 100;
  const rows: Record<string, Cell>[] = [];
  for (const open of [onIoredis, onNodeRedis6, onNodeRedis5]) {
    const { client, subjects, unavailable, close } = await open(servers);
    try {
      for (const { hold } of subjects) await medianLatency(hold, 10 * cycles);
      const healthy = await inRounds(
        subjects,
        rounds,
        ({ hold }) => medianLatency(hold, cycles),
      );
      const stopped = await withOneStopped(
        servers[0],
        subjects,
        rounds,
        cycles,
      );
      for (const [i, { name }] of subjects.entries()) {
        const { ratio, absolute } = healthy[i];
        rows.push({
          client,
          lock: name,
          "relative to bare": i === 0 ? 1 : ratio,
          "µs": absolute.median,
          "µs, one stopped": stopped[i],
        });
      }
      for (const { name, reason } of unavailable) {
        rows.push({
          client,
          lock: name,
          "relative to bare": `failed: ${reason}`,
        });
      }
    } finally {
      close();
    }
  }
  const title = `A quorum of ${servers.length}: time to acquire and ` +
    `release; median (quartiles) of ${rounds} rounds of ${cycles} locks`;
  return { name: "quorum", title, rows };
}

/** Measures each subject while `server` is unresponsive, unless the subject hangs. */
async function withOneStopped(
  server: RedisServer,
  subjects: readonly Subject[],
  rounds: number,
  cycles: number,
): Promise<Cell[]> {
  server.freeze();
  try {
    const working: Subject[] = [];
    for (const subject of subjects) {
      if (await finishesInTime(subject)) working.push(subject);
    }
    const outcomes = await inRounds(
      working,
      rounds,
      ({ hold }) => medianLatency(hold, cycles),
    );
    return subjects.map((subject) => {
      const index = working.indexOf(subject);
      return index < 0
        ? `no lock within ${TIMEOUT_MS / 1000} s`
        : outcomes[index].absolute.median;
    });
  } finally {
    server.thaw();
    await server.command("PING");
  }
}

/** Acquires and releases the lock once, and returns whether that succeeded in time. */
async function finishesInTime({ hold }: Subject): Promise<boolean> {
  let timer: ReturnType<typeof setTimeout>;
  const timeout = new Promise<false>((resolve) => {
    timer = setTimeout(() => resolve(false), TIMEOUT_MS);
  });
  const attempt = hold().then(() => true, () => false);
  return await Promise.race([attempt, timeout]).finally(() =>
    clearTimeout(timer)
  );
}

/** Returns the median time to acquire and release the lock, in microseconds. */
async function medianLatency(
  hold: () => Promise<void>,
  cycles: number,
): Promise<number> {
  const durations: number[] = [];
  for (let i = 0; i < cycles; i++) {
    const startedAt = performance.now();
    await hold();
    durations.push((performance.now() - startedAt) * 1000);
  }
  return quantile(durations, 0.5);
}

const RELEASE = `if redis.call("GET", KEYS[1]) == ARGV[1] then
return redis.call("DEL", KEYS[1]) end
return 0`;

async function onIoredis(servers: readonly RedisServer[]): Promise<Group> {
  const { Redis } = await load<IoredisPackage>("ioredis");
  const clients = servers.map(({ url }) => new Redis(url));
  const sha = String(
    (await Promise.all(clients.map((it) => it.script("LOAD", RELEASE))))[0],
  );
  const set = (key: string, owner: string) => (it: Ioredis) =>
    it.set(key, owner, "PX", TTL_MS, "NX");
  const release = (key: string, owner: string) => (it: Ioredis) =>
    it.evalsha(sha, 1, key, owner);
  return await createGroup("ioredis 6", {
    bare: (key) => bare(key, clients, set, release, (all) => Promise.all(all)),
    "bare commands, majority only": (key) =>
      bare(key, clients, set, release, majority),
    ours: (key) => ours(key, clients),
    "ours, fencing": (key) => ours(key, clients, true),
    "redlock 5": (key) => redlock5(key, clients),
    "redis-semaphore": (key) => redisSemaphore(key, clients),
    "redlock-universal": (key) => redlockUniversal(key, clients),
  }, () => clients.forEach((client) => client.disconnect()));
}

function onNodeRedis6(servers: readonly RedisServer[]): Promise<Group> {
  return onNodeRedis(servers, 6, "ours", ours);
}

/** Only for @redis-kit/lock, which requires this version. */
function onNodeRedis5(servers: readonly RedisServer[]): Promise<Group> {
  return onNodeRedis(servers, 5, "@redis-kit/lock", redisKit);
}

/** Compares the library `name` with the bare commands. */
async function onNodeRedis(
  servers: readonly RedisServer[],
  version: 5 | 6,
  name: string,
  create: (key: string, clients: NodeRedis[]) => Promise<Subject["hold"]>,
): Promise<Group> {
  const clients = await Promise.all(
    servers.map(({ url }) =>
      openNodeRedis(version === 6 ? "redis6" : "redis", url)
    ),
  );
  const sha = (await Promise.all(clients.map((it) => it.scriptLoad(RELEASE))))[
    0
  ];
  const set = (key: string, owner: string) => (it: NodeRedis) =>
    it.set(key, owner, { NX: true, PX: TTL_MS });
  const release = (key: string, owner: string) => (it: NodeRedis) =>
    it.evalSha(sha, { keys: [key], arguments: [owner] });
  return await createGroup(`node-redis ${version}`, {
    bare: (key) => bare(key, clients, set, release, (all) => Promise.all(all)),
    "bare commands, majority only": (key) =>
      bare(key, clients, set, release, majority),
    [name]: (key) => create(key, clients),
  }, () => clients.forEach((client) => client.destroy()));
}

/** Sets up and tries the subjects. Another library that fails is listed with the reason. */
async function createGroup(
  client: string,
  makers: Record<string, (key: string) => Promise<Subject["hold"]>>,
  close: () => void,
): Promise<Group> {
  const subjects: Subject[] = [];
  const unavailable: { name: string; reason: string }[] = [];
  for (const [name, make] of Object.entries(makers)) {
    try {
      // Each subject has its own key, because an attempt that timed out can still succeed.
      const hold = await make(`bench:quorum:${client}:${name}`);
      await hold();
      subjects.push({ name, hold });
    } catch (error) {
      if (name === "bare" || name === "ours") throw error;
      unavailable.push({ name, reason: String(error).split("\n")[0] });
    }
  }
  return { client, subjects, unavailable, close };
}

function assertHeld(isHeld: boolean): void {
  if (!isHeld) throw new Error("The lock was not acquired, or was lost");
}

/** Resolves as soon as a majority of the servers has replied. */
function majority<T>(requests: Promise<T>[]): Promise<T[]> {
  return new Promise((resolve, reject) => {
    const replies: T[] = [];
    for (const one of requests) {
      one.then((reply) => {
        replies.push(reply);
        if (replies.length > requests.length / 2) resolve(replies);
      }, reject);
    }
  });
}

/** Sends the bare commands to all servers. `gather` decides which replies to wait for. */
// deno-lint-ignore require-await
async function bare<Client>(
  key: string,
  clients: readonly Client[],
  set: (key: string, owner: string) => (client: Client) => Promise<unknown>,
  release: (key: string, owner: string) => (client: Client) => Promise<unknown>,
  gather: (requests: Promise<unknown>[]) => Promise<unknown[]>,
): Promise<Subject["hold"]> {
  return async () => {
    const owner = crypto.randomUUID();
    const granted = await gather(clients.map(set(key, owner)));
    assertHeld(granted.every((reply) => reply === "OK"));
    const released = await gather(clients.map(release(key, owner)));
    assertHeld(released.every((reply) => reply === 1));
  };
}

// deno-lint-ignore require-await
async function ours(
  key: string,
  clients: readonly LockTarget[],
  fencing = false,
): Promise<Subject["hold"]> {
  const on = redlock(clients);
  const options = { ttl: TTL_MS / 1000, fencing };
  return async () => {
    const lock = await acquireLock(on, key, options);
    assertHeld(await lock.release());
  };
}

async function redlock5(
  key: string,
  clients: Ioredis[],
): Promise<Subject["hold"]> {
  const { default: Redlock } = await load<Redlock5Package>("redlock");
  const redlock = new Redlock(clients, {
    retryCount: 0,
    automaticExtensionThreshold: 0,
  });
  // redlock emits an error for each server that fails, which would crash the process.
  redlock.on("error", () => {});
  return async () => {
    const lock = await redlock.acquire([key], TTL_MS);
    await lock.release();
  };
}

async function redisSemaphore(
  key: string,
  clients: Ioredis[],
): Promise<Subject["hold"]> {
  const { RedlockMutex } = await load<RedisSemaphorePackage>("redis-semaphore");
  const options = {
    lockTimeout: TTL_MS,
    acquireAttemptsLimit: 1,
    refreshInterval: 0,
  };
  return async () => {
    const mutex = new RedlockMutex(clients, key, options);
    await mutex.acquire();
    assertHeld(mutex.isAcquired);
    await mutex.release();
  };
}

async function redlockUniversal(
  key: string,
  clients: Ioredis[],
): Promise<Subject["hold"]> {
  const { createRedlock, IoredisAdapter } = await load<RedlockUniversalPackage>(
    "redlock-universal",
  );
  const adapters = clients.map((client) => new IoredisAdapter(client));
  const lock = createRedlock({
    adapters,
    key,
    ttl: TTL_MS,
    retryAttempts: 0,
  });
  return async () => {
    const handle = await lock.acquire();
    assertHeld(await lock.release(handle));
  };
}

async function redisKit(
  key: string,
  clients: NodeRedis[],
): Promise<Subject["hold"]> {
  const { Redlock } = await load<RedisKitPackage>("@redis-kit/lock");
  const redlock = new Redlock(clients, { maxRetryAttempts: 0 });
  return async () => {
    const lock = await redlock.acquire(key, TTL_MS);
    if (lock === null) {
      throw new Error("The lock was not acquired, or was lost");
    }
    assertHeld(await lock.release());
  };
}
