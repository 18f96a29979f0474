/**
 * Measures how long a process that rarely waits takes to get a taken lock from a distant server.
 * Such a process is connected, but has no subscription when it starts to wait.
 */
import { setTimeout as sleep } from "node:timers/promises";

import { startDistantServer } from "./distant_server.ts";
import { quantile, type Report, type Settings, takeTurns } from "./harness.ts";
import {
  type Ioredis,
  type IoredisPackage,
  load,
  type NodeRedis,
  openNodeRedis,
  type PgPool,
} from "./packages.ts";
import {
  advisoryLocks,
  KEEP_CONNECTIONS,
  openPool,
  oursOnPostgres,
  startDurableServer,
} from "./postgres_subjects.ts";
import {
  type Hold,
  oursWithLock,
  redisKitWithLock,
  redisSemaphoreRenewing,
  redlock5Using,
  redlockUniversalUsing,
} from "./waiting_calls.ts";

const ROUND_TRIP_MS = 30;
const HOLDS_MS = [10, 60, 300];
/** This is longer than our subscription stays open after the last wait. */
const QUIET_MS = 1_600;
/** How many free locks each client acquires between two rounds. */
const FREE_LOCKS = 10;
const POOL_SIZE = 5;

/** One way to wait. Each call of `connect` opens a new client, which stands in for a process. */
interface Subject {
  readonly server: "Redis" | "PostgreSQL";
  readonly lock: string;
  connect(): Promise<Hold>;
}

/** Two clients of a subject. Each length of hold has its own, so that they wait once in a round. */
interface Pair {
  readonly subject: Subject;
  readonly holdMs: number;
  readonly holder: Hold;
  readonly waiter: Hold;
}

const newKey = () => `bench:first_wait:${crypto.randomUUID()}`;

export async function firstWait({ url, quick }: Settings): Promise<Report> {
  const rounds = quick ? 1 : 9;
  await using postgres = await startDurableServer();
  await using distantRedis = await startDistantServer(url, ROUND_TRIP_MS);
  await using distantPostgres = await startDistantServer(
    postgres.url,
    ROUND_TRIP_MS,
  );
  await using clients = new AsyncDisposableStack();
  const subjects = [
    ...await subjectsOnRedis(distantRedis.url, clients),
    ...subjectsOnPostgres(distantPostgres.url, clients),
  ];
  const pairs: Pair[] = [];
  for (const subject of subjects) {
    for (const holdMs of HOLDS_MS) {
      const holder = await subject.connect();
      pairs.push({ subject, holdMs, holder, waiter: await subject.connect() });
    }
  }
  const waits = await takeTurns(pairs, rounds, measureWait, {
    beforeRound: () => returnToFreeLocks(pairs),
  });
  const rows = pairs.map(({ subject: { server, lock }, holdMs }, i) => ({
    server,
    lock,
    "hold ms": holdMs,
    "wait ms": quantile(waits[i], 0.5),
  }));
  const title = `A first wait, with a server that is ${ROUND_TRIP_MS} ms ` +
    `away; medians of ${rounds} rounds`;
  const setup = {
    roundTripMs: ROUND_TRIP_MS,
    quietMs: QUIET_MS,
    freeLocks: FREE_LOCKS,
    rounds,
  };
  return { name: "first_wait", title, setup, rows };
}

async function subjectsOnRedis(
  url: string,
  clients: AsyncDisposableStack,
): Promise<Subject[]> {
  const { Redis } = await load<IoredisPackage>("ioredis");
  const openIoredis = (): Ioredis =>
    clients.adopt(new Redis(url), (client) => client.disconnect());
  const openNodeRedis5 = async (): Promise<NodeRedis> =>
    clients.adopt(await openNodeRedis("redis", url), (it) => it.destroy());
  return Object.entries({
    "ours, withLock, waitMs": () => oursWithLock(openIoredis()),
    "redis-semaphore, renewing": () => redisSemaphoreRenewing(openIoredis()),
    "redlock-universal, using": () =>
      redlockUniversalUsing(openIoredis(), "standard"),
    "redlock 5, using": () => redlock5Using(openIoredis()),
    "@redis-kit/lock, withLock": async () =>
      redisKitWithLock(await openNodeRedis5()),
  }).map(([lock, connect]) => ({ server: "Redis", lock, connect }));
}

/** The bare lease is missing here, because it can't wait. */
function subjectsOnPostgres(
  url: string,
  clients: AsyncDisposableStack,
): Subject[] {
  const open = async (): Promise<PgPool> =>
    clients.adopt(
      await openPool(url, POOL_SIZE, KEEP_CONNECTIONS),
      (pool) => pool.end(),
    );
  return Object.entries({
    "ours, withLock, waitMs": async () =>
      (await oursOnPostgres(await open())).hold,
    pg_advisory_lock: async () => advisoryLocks(await open())[0].hold,
    pg_advisory_xact_lock: async () => advisoryLocks(await open())[1].hold,
  }).map(([lock, connect]) => ({ server: "PostgreSQL", lock, connect }));
}

/** Lets the subscriptions close, and then makes each client one that usually finds its lock free. */
async function returnToFreeLocks(pairs: readonly Pair[]): Promise<void> {
  await sleep(QUIET_MS);
  const clients = pairs.flatMap(({ holder, waiter }) => [holder, waiter]);
  await Promise.all(clients.map(async (hold) => {
    for (let i = 0; i < FREE_LOCKS; i++) await hold(newKey());
  }));
}

/**
 * Returns the milliseconds from the waiter's call until its callback runs. The waiter calls when
 * the hold starts. Rejects if both clients held the lock concurrently.
 */
async function measureWait(
  { subject, holdMs, holder, waiter }: Pair,
): Promise<number> {
  const key = newKey();
  const held = Promise.withResolvers<void>();
  let [calledAt, releasedAt, acquiredAt] = [NaN, NaN, NaN];
  await Promise.all([
    holder(key, async () => {
      held.resolve();
      await sleep(holdMs);
      releasedAt = performance.now();
    }),
    held.promise.then(() => {
      calledAt = performance.now();
      return waiter(key, () => {
        acquiredAt = performance.now();
        return Promise.resolve();
      });
    }),
  ]);
  if (acquiredAt > releasedAt) return acquiredAt - calledAt;
  throw new Error(
    `The waiter of ${subject.lock} on ${subject.server} didn't wait for the release`,
  );
}
