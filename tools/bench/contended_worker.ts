/**
 * A worker process whose waiters compete for one lock. It logs when each waiter requested,
 * acquired and released the lock, and counts the commands that its clients send. worker_pool.ts
 * starts it and sends it jobs as lines of JSON.
 */
import { Buffer } from "node:buffer";
import process from "node:process";

import { acquireLock } from "../../mod.ts";
import { lines as jobs, say } from "../../tests/support/processes/child.ts";
import { BareQueue, type Hold } from "./bare_queue.ts";
import { now } from "./clock.ts";
import {
  type Ioredis,
  type IoredisPackage,
  load,
  type NodeRedis,
  type NodeRedisPackage,
  type RedisKitPackage,
  type RedisSemaphorePackage,
  type Redlock5Package,
  type RedlockUniversalPackage,
  type Send,
} from "./packages.ts";

/** One run of a subject. All times are in milliseconds on the shared clock. */
export interface Job {
  /** The reply carries the same ID. */
  readonly id: number;
  readonly subject: string;
  readonly key: string;
  readonly waiters: number;
  readonly holdMs: number;
  /** Whether each waiter acquires the lock only once. */
  readonly isOnce: boolean;
  /** The waiters start at `startAt`, and commands are counted between `from` and `to`. */
  readonly startAt: number;
  readonly from: number;
  readonly to: number;
  /** After this time, no waiter requests the lock again. */
  readonly stopAt: number;
  /** How long the remaining waiters get to finish after `stopAt`. */
  readonly drainMs: number;
}

export interface Reply {
  readonly id: number;
  /** A Float64Array in base64, whose rows are: waiter, requestedAt, acquiredAt, releasedAt. */
  readonly log: string;
  /** These three figures cover the time from `from` until `to`, or slightly later. */
  readonly commands: number;
  readonly acquisitions: number;
  readonly seconds: number;
  /** How many waiters had not finished when `drainMs` ran out. */
  readonly stillWaiting: number;
  /** The first error of any waiter. */
  readonly failure: string | undefined;
}

/** The number of columns in the log. This must match contention.ts. */
const COLUMNS = 4;

const TTL_MS = 10_000;
/** This must match permits.ts. */
const PERMITS = 8;
/** A limit on retries or waiting time that no run reaches. */
const UNLIMITED = 1_000_000_000;

const [url] = process.argv.slice(2);

/** How many commands the clients of this process have sent. */
let sent = 0;
/** The wrappers that `count()` has installed, so that it wraps no method twice. */
const counted = new Set<unknown>();

/** Each subject connects only once, and later jobs reuse its clients. */
const opened = new Map<string, Promise<(key: string) => Hold>>();

const subjects: Record<string, () => Promise<(key: string) => Hold>> = {
  async "bare queue"() {
    const { Redis } = await load<IoredisPackage>("ioredis");
    const queue = await BareQueue.open(await openIoredis(), new Redis(url));
    return (key) => queue.hold(key);
  },
  "ours, localTurns: 0": () => ours({ localTurns: 0 }),
  "ours": () => ours({}),
  async "redis-semaphore"() {
    const client = await openIoredis();
    const { Mutex } = await load<RedisSemaphorePackage>("redis-semaphore");
    const options = {
      lockTimeout: TTL_MS,
      acquireTimeout: UNLIMITED,
      refreshInterval: 0,
    };
    return (key) => async (inside) => {
      const mutex = new Mutex(client, key, options);
      await mutex.acquire();
      const during = inside();
      if (during) await during;
      assertHeld(mutex.isAcquired);
      await mutex.release();
    };
  },
  /** This is the ideal for a semaphore, when it runs with one waiter per permit. */
  "no lock"() {
    return Promise.resolve(() => async (inside) => void await inside());
  },
  "ours, permits": () => ours({ permits: PERMITS }),
  async "redis-semaphore, Semaphore"() {
    const client = await openIoredis();
    const { Semaphore } = await load<RedisSemaphorePackage>("redis-semaphore");
    const options = {
      lockTimeout: TTL_MS,
      acquireTimeout: UNLIMITED,
      refreshInterval: 0,
    };
    return (key) => async (inside) => {
      const semaphore = new Semaphore(client, key, PERMITS, options);
      await semaphore.acquire();
      const during = inside();
      if (during) await during;
      assertHeld(semaphore.isAcquired);
      await semaphore.release();
    };
  },
  async "redlock 5"() {
    const { default: Redlock } = await load<Redlock5Package>("redlock");
    const redlock = new Redlock([await openIoredis()], { retryCount: -1 });
    return (key) => async (inside) => {
      const lock = await redlock.acquire([key], TTL_MS);
      const during = inside();
      if (during) await during;
      // This rejects if the lock was no longer ours.
      await lock.release();
    };
  },
  async "redlock-universal"() {
    const client = await openIoredis();
    const { createLock, IoredisAdapter } = await load<RedlockUniversalPackage>(
      "redlock-universal",
    );
    const adapter = new IoredisAdapter(client);
    return (key) => {
      const ttl = TTL_MS;
      const lock = createLock({ adapter, key, ttl, retryAttempts: UNLIMITED });
      return async (inside) => {
        const handle = await lock.acquire();
        const during = inside();
        if (during) await during;
        assertHeld(await lock.release(handle));
      };
    };
  },
  async "@redis-kit/lock"() {
    const client = await openNodeRedis();
    const { Redlock } = await load<RedisKitPackage>("@redis-kit/lock");
    const redlock = new Redlock([client], { maxRetryAttempts: UNLIMITED });
    return (key) => async (inside) => {
      const lock = await redlock.acquire(key, TTL_MS);
      if (lock === null) {
        throw new Error("The lock was not acquired, or was lost");
      }
      const during = inside();
      if (during) await during;
      assertHeld(await lock.release());
    };
  },
};

async function ours(
  more: { localTurns?: number; permits?: number },
): Promise<(key: string) => Hold> {
  const client = await openIoredis();
  const options = { ttl: TTL_MS / 1000, waitMs: Infinity, ...more };
  return (key) => async (inside) => {
    const lock = await acquireLock(client, key, options);
    const during = inside();
    if (during) await during;
    assertHeld(await lock.release());
  };
}

function assertHeld(isHeld: boolean): void {
  if (!isHeld) throw new Error("The lock was not acquired, or was lost");
}

function open(subject: string): Promise<(key: string) => Hold> {
  let open = opened.get(subject);
  if (open === undefined) opened.set(subject, open = subjects[subject]());
  return open;
}

async function run(job: Job): Promise<Reply> {
  const { id, subject, key, waiters, holdMs, isOnce, stopAt } = job;
  const hold = (await open(subject))(key);
  const log = new Log();
  const counts: Count[] = [];
  let countAt = job.from;
  // Timers fire late in a busy process, so each new holder also checks whether a sample is due.
  const sample = (at: number) => {
    if (at < countAt) return;
    counts.push({ commands: sent, acquisitions: log.rows, at });
    countAt = counts.length === 1 ? job.to : Infinity;
  };
  const wait = async (waiter: number) => {
    let requestedAt = 0;
    const inside = () => {
      const acquiredAt = now();
      sample(acquiredAt);
      if (holdMs === 0 || acquiredAt >= stopAt) {
        log.add(waiter, requestedAt, acquiredAt, acquiredAt);
      } else {
        return pause(holdMs).then(() =>
          log.add(waiter, requestedAt, acquiredAt, now())
        );
      }
    };
    do {
      requestedAt = now();
      await hold(inside);
    } while (!isOnce && now() < stopAt);
  };
  await pause(job.startAt - now());
  const samples = [job.from, job.to]
    // A timer can fire a few microseconds early.
    .map((at) => pause(at - now()).then(() => sample(Math.max(at, now()))));
  let stillWaiting = waiters;
  let failure: string | undefined;
  const all = Array.from(
    { length: waiters },
    (_, waiter) =>
      wait(waiter).catch((error) => {
        failure ??= String(error).split("\n")[0];
      }).then(() => {
        stillWaiting--;
      }),
  );
  let limit: ReturnType<typeof setTimeout> | undefined;
  await Promise.race([
    Promise.all(all),
    new Promise((resolve) => {
      limit = setTimeout(resolve, stopAt + job.drainMs - now());
    }),
  ]);
  clearTimeout(limit);
  await Promise.all(samples);
  const [first, last] = counts;
  return {
    id,
    log: log.toString(),
    commands: last.commands - first.commands,
    acquisitions: last.acquisitions - first.acquisitions,
    seconds: (last.at - first.at) / 1000,
    stillWaiting,
    failure,
  };
}

/** A sample of the counters. */
interface Count {
  readonly commands: number;
  readonly acquisitions: number;
  readonly at: number;
}

function pause(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, Math.max(0, ms)));
}

/** Stores its rows in a typed array, so that logging creates no garbage to collect. */
class Log {
  #numbers = new Float64Array(COLUMNS << 16);
  #length = 0;

  get rows(): number {
    return this.#length / COLUMNS;
  }

  add(
    waiter: number,
    requestedAt: number,
    acquiredAt: number,
    releasedAt: number,
  ): void {
    if (this.#length === this.#numbers.length) {
      const numbers = new Float64Array(2 * this.#length);
      numbers.set(this.#numbers);
      this.#numbers = numbers;
    }
    const numbers = this.#numbers;
    numbers[this.#length++] = waiter;
    numbers[this.#length++] = requestedAt;
    numbers[this.#length++] = acquiredAt;
    numbers[this.#length++] = releasedAt;
  }

  toString(): string {
    const { buffer } = this.#numbers.subarray(0, this.#length);
    return Buffer.from(buffer, 0, this.#length * 8).toString("base64");
  }
}

async function openIoredis(): Promise<Ioredis> {
  const { Redis } = await load<IoredisPackage>("ioredis");
  const client = new Redis(url);
  count(client);
  await client.ping();
  return client;
}

async function openNodeRedis(): Promise<NodeRedis> {
  const { createClient } = await load<NodeRedisPackage>("redis");
  const client = createClient({ url });
  count(client);
  // Without a listener, a broken connection crashes the process before it can report why.
  client.on("error", () => {});
  await client.connect();
  return client;
}

/** Counts the commands that `client` and all other clients of its class send from now on. */
function count(client: object): void {
  let owner = client as { sendCommand: Send };
  while (!Object.hasOwn(owner, "sendCommand")) {
    owner = Object.getPrototypeOf(owner);
  }
  const { sendCommand } = owner;
  if (counted.has(sendCommand)) return;
  const counting: Send = function (command, more) {
    sent++;
    return sendCommand.call(this, command, more);
  };
  counted.add(counting);
  owner.sendCommand = counting;
}

for await (const job of jobs<Job | { id: number; subject: string }>()) {
  // The job is not awaited, because several can run concurrently.
  const { id } = job;
  const reply = "key" in job
    ? run(job)
    : open(job.subject).then(() => ({ id }));
  void reply.catch((error) => ({ id, failure: String(error) })).then(say);
}
// The parent has closed stdin, but open connections would keep this process alive.
process.exit();
