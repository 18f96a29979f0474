/**
 * Measures one free and one contended lock in PostgreSQL. It compares them with the smallest durable
 * lease, with advisory locks, which write nothing, and with this library on Redis.
 */
import {
  type Cell,
  inRounds,
  quantile,
  type Report,
  type Settings,
} from "./harness.ts";
import { type IoredisPackage, load } from "./packages.ts";
import {
  advisoryLocks,
  bareLease,
  KEEP_CONNECTIONS,
  measureRate,
  openPool,
  ours,
  oursOnPostgres,
  startDurableServer,
  type Subject,
} from "./postgres_subjects.ts";

/** How many callers share the contended lock. */
const CALLERS = 32;
/** How often the free lock is acquired and released in each round. */
const CYCLES = 20;
const WARM_UP_CYCLES = 2_000;

export async function postgresLocks(
  { url, quick }: Settings,
): Promise<Report> {
  const freeRounds = quick ? 3 : 61;
  const contendedRounds = quick ? 1 : 11;
  const windowMs = quick ? 200 : 1_000;
  await using server = await startDurableServer();
  const pools = await Promise.all(
    [1, CALLERS, 5, 5].map((max) =>
      openPool(server.url, max, KEEP_CONNECTIONS)
    ),
  );
  const [leasePool, advisoryPool, defaultPool, noTurnsPool] = pools;
  const { Redis } = await load<IoredisPackage>("ioredis");
  const redis = new Redis(url);
  try {
    const subjects = [
      await bareLease(leasePool),
      await oursOnPostgres(defaultPool),
      {
        ...await oursOnPostgres(noTurnsPool, { localTurns: 0 }),
        name: "ours on PostgreSQL, localTurns: 0",
      },
      ...advisoryLocks(advisoryPool),
      { name: "ours on Redis", hold: await ours(redis), connections: () => 2 },
    ];
    for (const subject of subjects) {
      await measureFree(subject, quick ? CYCLES : WARM_UP_CYCLES);
    }
    const free = await inRounds(
      subjects,
      freeRounds,
      (subject) => measureFree(subject, CYCLES),
    );
    const contended = await inRounds(subjects, contendedRounds, (subject) => {
      // The lease can't wait. A single caller gives it the rate of a queue that costs nothing.
      const callers = subject === subjects[0] ? 1 : CALLERS;
      const key = `bench:contended:${subject.name}`;
      return measureRate(() => subject.hold(key), callers, windowMs);
    });
    const rows = subjects.map((subject, i): Record<string, Cell> => ({
      lock: subject.name,
      "ms": free[i].absolute.median,
      "time relative to lease": i === 0 ? 1 : free[i].ratio,
      "acquisitions/s": contended[i].absolute.median,
      "rate relative to lease": i === 0 ? 1 : contended[i].ratio,
      connections: subject.connections(),
    }));
    const title = `PostgreSQL: a free lock, and one that ${CALLERS} callers ` +
      `share; median (quartiles) of ${freeRounds} and ${contendedRounds} rounds`;
    return { name: "postgres", title, rows };
  } finally {
    redis.disconnect();
    await Promise.all(pools.map((pool) => pool.end()));
  }
}

/** Returns the median time to acquire and release a free lock, in milliseconds. */
async function measureFree(
  { name, hold }: Subject,
  cycles: number,
): Promise<number> {
  const durations: number[] = [];
  for (let i = 0; i < cycles; i++) {
    const startedAt = performance.now();
    await hold(`bench:free:${name}`);
    durations.push(performance.now() - startedAt);
  }
  return quantile(durations, 0.5);
}
