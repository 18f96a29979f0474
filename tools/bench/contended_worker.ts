/**
 * One of the processes that want the same lock: so many waiters, each of which
 * takes it again and again, or once. Writes down when each asked, got it and let
 * go, and counts the commands that its clients send.
 *
 * contended.ts bundles it, and speaks with it in lines of JSON.
 */
import { Buffer } from "node:buffer";
import process from "node:process";

import { acquireLock } from "../../mod.ts";
import { lines as jobs, say } from "../../tests/support/child.ts";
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

/** What to do. All times are in milliseconds of the shared clock. */
export interface Job {
  /** Repeated in the answer. */
  readonly id: number;
  readonly subject: string;
  readonly key: string;
  readonly waiters: number;
  readonly holdMs: number;
  /** Whether each waiter takes the lock only once. */
  readonly isOnce: boolean;
  /** When to begin, and from when and until when to count commands. */
  readonly startAt: number;
  readonly from: number;
  readonly to: number;
  /** When to stop asking for it again. */
  readonly stopAt: number;
  /** For how long after that to wait for those who still do. */
  readonly drainMs: number;
}

/** What came of it. */
export interface Reply {
  readonly id: number;
  /** In base 64 the rows of a Float64Array: waiter, asked, got, let go. */
  readonly log: string;
  /** From `from` to `to`, or a little later: commands, and who got it. */
  readonly commands: number;
  readonly acquisitions: number;
  readonly seconds: number;
  /** How many still waited when it was time to answer. */
  readonly stillWaiting: number;
  /** Why one of them gave up. */
  readonly failure: string | undefined;
}

/** The columns of the log; contended.ts has the same. */
const COLUMNS = 4;

/** How long the server keeps a silent hold, whoever asks. */
const TTL_MS = 10_000;
/** How many may hold a semaphore at once; permits.ts has the same. */
const PERMITS = 8;
/** For peers that count their tries: as many as they like. */
const UNLIMITED = 1_000_000_000;

const [url] = process.argv.slice(2);

/** How many commands the clients of this process have sent. */
let sent = 0;
/** The methods that count. */
const counted = new Set<unknown>();

/** Each subject once it was opened, for a key. */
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
  /** Without a lock: as many waiters as there are permits are never late. */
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
      // Rejects where the server says that it was not ours.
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

/** Throws unless `held`: whoever lost it on the way held nothing. */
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
  // A busy process is late with its timers: each who gets the lock looks, too.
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
    // A timer may be some microseconds early.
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

/** What had been done at some time. */
interface Count {
  readonly commands: number;
  readonly acquisitions: number;
  readonly at: number;
}

function pause(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

/** Rows of numbers, by the hundred thousand. */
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
  // Without a listener a cut ends the process before anybody is told why.
  client.on("error", () => {});
  await client.connect();
  return client;
}

/** Counts what `client`, and any other of its kind, sends from now on. */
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
  // Without waiting: several may be under way at a time.
  const { id } = job;
  const reply = "key" in job
    ? run(job)
    : open(job.subject).then(() => ({ id }));
  void reply.catch((error) => ({ id, failure: String(error) })).then(say);
}
// Nobody is left who could want anything.
process.exit();
