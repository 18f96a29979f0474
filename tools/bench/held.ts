/**
 * Measures the commands, CPU time and memory that each library needs to hold and renew a
 * thousand locks.
 */
import process from "node:process";
import { setTimeout as pause } from "node:timers/promises";

import type { IoredisClient } from "../../src/backends/redis/clients/ioredis.ts";
import { runtime } from "../../tests/support/processes/process.ts";
import type { Cell, Report, Settings } from "./harness.ts";
import { acquireLock } from "./ours.ts";
import {
  type Ioredis,
  type IoredisPackage,
  load,
  type RedisSemaphorePackage,
  type Redlock5Package,
} from "./packages.ts";

const LOCKS = 1_000;
/** How many locks are acquired or released concurrently. */
const BATCH_SIZE = 100;

/** A library that renews its locks in the background. */
interface Subject {
  readonly name: string;
  /** How often it renews each lock, in milliseconds. */
  readonly everyMs: number;
  /** The prefix that the library adds to each key on the server. */
  readonly prefix?: string;
  /** Acquires `key`, and returns a function that releases it. */
  hold(key: string): Promise<() => Promise<unknown>>;
}

/** The cost of holding all the locks. */
interface Cost {
  readonly commandsPerS: number;
  /** The CPU time of the whole server, including its network I/O. */
  readonly serverMsPerS: number;
  readonly clientMsPerS: number;
  /** This is NaN if the runtime can't measure it. */
  readonly bytesPerLock: number;
}

export async function held({ url }: Settings): Promise<Report> {
  const ttlMs = 10_000;
  const { Redis } = await load<IoredisPackage>("ioredis");
  const client = new Redis(url);
  // A second client reads the statistics, so that the first does nothing but renew.
  const observer = new Redis(url);
  const rows: Record<string, Cell>[] = [];
  try {
    const subjects = [
      ours(client, ttlMs),
      await redlock5(client, ttlMs),
      await redisSemaphore(client, ttlMs),
    ];
    const row = (locks: number, lock: string, cost: Cost) =>
      rows.push({
        locks,
        lock,
        "commands/s": cost.commandsPerS,
        "server CPU ms/s": cost.serverMsPerS,
        "client CPU ms/s": cost.clientMsPerS,
        "heap bytes/lock": Number.isNaN(cost.bytesPerLock)
          ? "–"
          : cost.bytesPerLock,
      });
    // This row shows what the client and the server use when they are idle.
    row(0, "none", await measure(subjects[0], 0, ttlMs, observer));
    for (const subject of subjects) {
      row(LOCKS, subject.name, await measure(subject, LOCKS, ttlMs, observer));
    }
  } finally {
    client.disconnect();
    observer.disconnect();
  }
  const title = `${LOCKS.toLocaleString("en")} held locks, each renewed by ` +
    `its library, on ioredis 6; ttl ${ttlMs / 1000} s`;
  return { name: "held", title, rows };
}

/** Holds `size` locks for a whole number of renewal periods, and returns the cost. */
async function measure(
  { everyMs, hold, prefix = "" }: Subject,
  size: number,
  ttlMs: number,
  observer: Ioredis,
): Promise<Cost> {
  // The trip through JSON flattens the strings. Otherwise V8 would flatten them when they are first
  // sent, and the memory that this frees would distort the figure.
  const keys: string[] = JSON.parse(JSON.stringify(
    Array.from({ length: size }, () => `bench:held:${crypto.randomUUID()}`),
  ));
  const countKeys = async () => {
    let count = 0;
    for (const some of chunks(keys)) {
      count += await observer.exists(...some.map((key) => prefix + key));
    }
    return count;
  };
  const holdAll = async () => {
    const releases: (() => Promise<unknown>)[] = [];
    for (const some of chunks(keys)) {
      releases.push(...await Promise.all(some.map(hold)));
    }
    return releases;
  };
  const releaseAll = async (releases: (() => Promise<unknown>)[]) => {
    for (const some of chunks(releases)) {
      await Promise.all(some.map((release) => release()));
    }
  };
  // The first pass is a warm-up, so that code, scripts and buffers don't count as memory of the
  // locks. It includes a renewal for the same reason.
  const first = await holdAll();
  if (size > 0) await pause(everyMs * 1.5);
  await releaseAll(first);
  const heapBefore = await measureHeap();
  const releases = await holdAll();
  // The measurement starts halfway between the first and the second renewal.
  await pause(everyMs * 1.5);
  await observer.config("RESETSTAT");
  const server = busyMs(await observer.info("cpu"));
  const cpu = process.cpuUsage();
  const startedAt = performance.now();
  await pause(Math.max(1, Math.round(ttlMs / everyMs)) * everyMs);
  const { user, system } = process.cpuUsage(cpu);
  const seconds = (performance.now() - startedAt) / 1000;
  const serverMs = busyMs(await observer.info("cpu")) - server;
  const commands = scriptsIn(await observer.info("commandstats"));
  const heapAfter = await measureHeap();
  if (await countKeys() < size) throw new Error("A lock was lost");
  await releaseAll(releases);
  if (await countKeys() > 0) throw new Error("A lock was not released");
  const bytes = size === 0 ? NaN : heapAfter - heapBefore;
  return {
    commandsPerS: commands / seconds,
    serverMsPerS: serverMs / seconds,
    clientMsPerS: (user + system) / 1000 / seconds,
    bytesPerLock: bytes / size,
  };
}

/** Returns how many scripts have run. Every library renews its locks with a script. */
function scriptsIn(stats: string): number {
  return sumOf(stats, /^cmdstat_eval(?:sha)?:calls=(\d+)/gm);
}

/** Returns the CPU time that the server has used. */
function busyMs(stats: string): number {
  return sumOf(stats, /^used_cpu_(?:sys|user):([\d.]+)/gm) * 1000;
}

function sumOf(stats: string, figures: RegExp): number {
  return [...stats.matchAll(figures)]
    .reduce((sum, [, figure]) => sum + Number(figure), 0);
}

function* chunks<T>(all: readonly T[]): Generator<T[]> {
  for (let i = 0; i < all.length; i += BATCH_SIZE) {
    yield all.slice(i, i + BATCH_SIZE);
  }
}

/**
 * Returns the size of the heap after garbage collection, or NaN outside Node. It uses the
 * smallest of several samples, because one can coincide with a renewal.
 */
async function measureHeap(): Promise<number> {
  if (runtime !== "node") return NaN;
  const { setFlagsFromString } = await import("node:v8");
  const { runInNewContext } = await import("node:vm");
  // This spares users from starting Node with --expose-gc.
  setFlagsFromString("--expose_gc");
  const collect = runInNewContext("gc") as () => void;
  let least = Infinity;
  for (let sample = 0; sample < 6; sample++) {
    collect();
    least = Math.min(least, process.memoryUsage().heapUsed);
    await pause(100);
  }
  return least;
}

function ours(client: IoredisClient, ttlMs: number): Subject {
  return {
    name: "ours",
    everyMs: ttlMs / 3,
    async hold(key) {
      const options = { ttl: ttlMs / 1000, autoExtend: true };
      const lock = await acquireLock(client, key, options);
      return () => lock.release();
    },
  };
}

/** Only `using` renews a lock automatically in this library. */
async function redlock5(client: Ioredis, ttlMs: number): Promise<Subject> {
  const { default: Redlock } = await load<Redlock5Package>("redlock");
  const redlock = new Redlock([client], { retryCount: 0 });
  return {
    name: "redlock 5, using",
    // redlock subtracts its allowance for clock drift, and renews 500 ms before the rest runs out.
    everyMs: ttlMs - (ttlMs * 0.01 + 2) - 500,
    hold: (key) =>
      new Promise((resolve, reject) => {
        const finished = redlock.using(
          [key],
          ttlMs,
          () =>
            new Promise<void>((done) => {
              resolve(() => (done(), finished));
            }),
        );
        finished.catch(reject);
      }),
  };
}

/** By default, this library renews a lock after four fifths of its lease. */
async function redisSemaphore(
  client: Ioredis,
  ttlMs: number,
): Promise<Subject> {
  const { Mutex } = await load<RedisSemaphorePackage>("redis-semaphore");
  const options = { lockTimeout: ttlMs, acquireAttemptsLimit: 1 };
  return {
    name: "redis-semaphore",
    everyMs: ttlMs * 0.8,
    prefix: "mutex:",
    async hold(key) {
      const mutex = new Mutex(client, key, options);
      await mutex.acquire();
      return () => mutex.release();
    },
  };
}
