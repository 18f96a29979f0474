/** Measures many free locks in PostgreSQL, with more callers than the pool has connections. */
import { type Cell, inRounds, type Report, type Settings } from "./harness.ts";
import {
  advisoryLocks,
  measureRate,
  openPool,
  oursOnPostgres,
  startDurableServer,
} from "./postgres_subjects.ts";

const KEYS = Array.from({ length: 64 }, (_, i) => `bench:keys:${i}`);
const POOL_SIZE = 10;
const WARM_UP_MS = 3_000;

export async function postgresKeys({ quick }: Settings): Promise<Report> {
  const rounds = quick ? 1 : 15;
  const windowMs = quick ? 200 : 500;
  await using server = await startDurableServer();
  const pool = await openPool(server.url, POOL_SIZE);
  try {
    const subjects = [...advisoryLocks(pool), await oursOnPostgres(pool)];
    for (const subject of subjects) {
      await measureRate(subject, KEYS, quick ? windowMs : WARM_UP_MS);
    }
    const outcomes = await inRounds(
      subjects,
      rounds,
      (subject) => measureRate(subject, KEYS, windowMs),
    );
    const rows = outcomes.map((
      { absolute, ratio },
      i,
    ): Record<string, Cell> => ({
      lock: subjects[i].name,
      "locks/s": absolute.median,
      "relative to pg_advisory_lock": i === 0 ? 1 : ratio,
    }));
    const title = `PostgreSQL: ${KEYS.length} keys concurrently through a ` +
      `pool of ${POOL_SIZE}, higher is better; median (quartiles) of ` +
      `${rounds} rounds`;
    const setup = { keys: KEYS.length, poolSize: POOL_SIZE, rounds, windowMs };
    return { name: "postgres_keys", title, setup, rows };
  } finally {
    await pool.end();
  }
}
