/**
 * Measures one free and one contended lock in PostgreSQL. It compares them with advisory locks,
 * which need a connection for each holder and waiter, and with this library on Redis.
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
  measureRate,
  openPool,
  ours,
  oursOnPostgres,
  startDurableServer,
} from "./postgres_subjects.ts";

/** How many callers share the contended lock. */
const CALLERS = 32;
/** How often the free lock is acquired and released in each round. */
const CYCLES = 20;

export async function postgresLocks(
  { url, quick }: Settings,
): Promise<Report> {
  const rounds = quick ? 3 : 31;
  await using server = await startDurableServer();
  const small = await openPool(server.url, 5);
  const large = await openPool(server.url, CALLERS);
  const { Redis } = await load<IoredisPackage>("ioredis");
  const redis = new Redis(url);
  // This library uses one more connection to listen for notifications.
  const subjects = [
    { ...await oursOnPostgres(small), connections: () => small.totalCount + 1 },
    ...advisoryLocks(large).map((subject) => ({
      ...subject,
      connections: () => large.totalCount,
    })),
    { ...await ours("ours on Redis", redis), connections: () => 2 },
  ];
  try {
    const free = await inRounds(subjects, rounds, async ({ hold }) => {
      const durations: number[] = [];
      for (let i = 0; i < CYCLES; i++) {
        const startedAt = performance.now();
        await hold("bench:free");
        durations.push(performance.now() - startedAt);
      }
      return quantile(durations, 0.5);
    });
    const contended = await inRounds(
      subjects,
      Math.ceil(rounds / 6),
      (subject) => {
        const keys = new Array<string>(CALLERS).fill(`bench:${subject.name}`);
        return measureRate(subject, keys, quick ? 200 : 1_000);
      },
    );
    const rows = subjects.map((subject, i): Record<string, Cell> => ({
      lock: subject.name,
      "ms": free[i].absolute.median,
      "acquisitions/s": contended[i].absolute.median,
      connections: subject.connections(),
    }));
    const title = `PostgreSQL: a free lock, and one that ${CALLERS} callers ` +
      `share; medians of ${rounds} rounds`;
    return { name: "postgres", title, rows };
  } finally {
    redis.disconnect();
    await Promise.all([small.end(), large.end()]);
  }
}
