/** Fills the table of locks, starts its sweep, and counts the rows that a statement reads from it. */
import { acquireLock } from "@dreamer/utils/lock";
import { postgres, type PostgresClient } from "@dreamer/utils/lock/postgres";
import type { OpenPostgres } from "./clients.ts";

type Database = Pick<OpenPostgres, "query">;

/** Adds results that were stored an hour ago. Their keys are `prefix` and a number from 1. */
export async function addResults(
  { query }: Database,
  prefix: string,
  count: number,
  state: "kept" | "expired",
): Promise<void> {
  const until = state === "kept" ? "Infinity" : "1";
  await query(
    `INSERT INTO dreamer_lock.locks (id, gen, key, result, result_until, used)
    SELECT name, since, name, 'a 0 ' || repeat('7', 500), '${until}', since
    FROM generate_series(1, ${count}) i, concat('${prefix}', i) name,
      floor(dreamer_lock.ms() - 3600000) since`,
  );
}

/** Counts the rows of one of the schema's tables. */
export async function countRows(
  { query }: Database,
  table = "locks",
): Promise<number> {
  const [{ count }] = await query(`SELECT count(*) FROM dreamer_lock.${table}`);
  return Number(count);
}

/** Runs `sql`, and returns how many rows it has read from the table of locks. */
export function rowsReadBy(db: OpenPostgres, sql: string): Promise<number> {
  return db.transaction(async (_, query) => {
    const readSoFar = async () => {
      const [{ count }] = await query(
        `SELECT seq_tup_read + idx_tup_fetch AS count
        FROM pg_stat_xact_user_tables WHERE relname = 'locks'`,
      );
      return Number(count);
    };
    const before = await readSoFar();
    await query(sql);
    return await readSoFar() - before;
  });
}

/** Releases a lock in a process that seems to have run for over a minute, which starts a sweep. */
export async function releaseAfterAMinute(client: PostgresClient) {
  const now = performance.now.bind(performance);
  performance.now = () => now() - 61_000;
  const on = postgres(client);
  performance.now = now;
  await (await acquireLock(on, "recent", { ttl: 600 })).release();
}
