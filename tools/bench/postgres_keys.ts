/** Measures locks on new keys in PostgreSQL, with more callers than the pool has connections. */
import { type Cell, inRounds, type Report, type Settings } from "./harness.ts";
import {
  advisoryLocks,
  bareLease,
  measureRate,
  openPool,
  oursOnPostgres,
  startDurableServer,
  type Subject,
} from "./postgres_subjects.ts";

const CALLERS = 64;
const POOL_SIZE = 10;
const WARM_UP_MS = 3_000;

export async function postgresKeys({ quick }: Settings): Promise<Report> {
  const rounds = quick ? 1 : 15;
  const windowMs = quick ? 200 : 500;
  await using server = await startDurableServer();
  const pool = await openPool(server.url, POOL_SIZE);
  try {
    const subjects = [
      await bareLease(pool),
      await oursOnPostgres(pool),
      ...advisoryLocks(pool),
    ];
    for (const subject of subjects) {
      await measureNewKeys(subject, quick ? windowMs : WARM_UP_MS);
    }
    const outcomes = await inRounds(
      subjects,
      rounds,
      (subject) => measureNewKeys(subject, windowMs),
    );
    const rows = outcomes.map((
      { absolute, ratio },
      i,
    ): Record<string, Cell> => ({
      lock: subjects[i].name,
      "locks/s": absolute.median,
      "relative to lease": i === 0 ? 1 : ratio,
    }));
    const title = `PostgreSQL: ${CALLERS} callers with new keys, through a ` +
      `pool of ${POOL_SIZE}, higher is better; median (quartiles) of ` +
      `${rounds} rounds`;
    const setup = { callers: CALLERS, poolSize: POOL_SIZE, rounds, windowMs };
    return { name: "postgres_keys", title, setup, rows };
  } finally {
    await pool.end();
  }
}

/** Uses each key only once. Reusing keys would be our best case, because their rows already exist. */
function measureNewKeys({ hold }: Subject, ms: number): Promise<number> {
  return measureRate(() => hold(`bench:${crypto.randomUUID()}`), CALLERS, ms);
}
