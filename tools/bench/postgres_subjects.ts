/** The ways to lock a key in PostgreSQL: this library, and the server's advisory locks. */
import type { LockTarget } from "../../mod.ts";
import type { PostgresClient } from "../../src/postgres.ts";
import { startPostgres } from "../../tests/support/postgres_server.ts";
import { runtime } from "../../tests/support/process.ts";
import { load, type PgPackage, type PgPool } from "./packages.ts";

/** One way to lock a key. */
export interface Subject {
  readonly name: string;
  /** Waits for the lock on `key`, and releases it. */
  hold(key: string): Promise<void>;
}

const WAIT = { waitMs: 60_000 };

/** Starts a server that flushes each commit to disk, as one in production does. */
export function startDurableServer(
  settings: Record<string, string> = {},
): ReturnType<typeof startPostgres> {
  return startPostgres({
    settings: { fsync: "on", full_page_writes: "on", ...settings },
  });
}

export async function openPool(url: string, max: number): Promise<PgPool> {
  const { default: { Pool } } = await load<PgPackage>("pg");
  return new Pool({ connectionString: url, max });
}

/**
 * Loads an entry point as users install it. Separate bundles wouldn't work here, because the
 * entry points must share their classes.
 */
export function loadEntryPoint<Module>(path: string): Promise<Module> {
  return load(
    runtime === "node" ? `../../dist/esm/${path}.js` : `../../${path}.ts`,
  );
}

/** Returns `withLock` with `waitMs` on any backend. */
export async function ours(name: string, target: LockTarget): Promise<Subject> {
  const { withLock } = await loadEntryPoint<typeof import("../../mod.ts")>(
    "mod",
  );
  return { name, hold: (key) => withLock(target, key, () => {}, WAIT) };
}

export async function oursOnPostgres(pool: PgPool): Promise<Subject> {
  const { postgres } = await loadEntryPoint<
    typeof import("../../src/postgres.ts")
  >("src/postgres");
  return await ours(
    "ours on PostgreSQL",
    postgres(pool as unknown as PostgresClient),
  );
}

/** Returns the advisory lock of a session, and that of a transaction. */
export function advisoryLocks(pool: PgPool): Subject[] {
  const execute = async (...statements: string[]) => {
    const connection = await pool.connect();
    try {
      for (const sql of statements) await connection.query(sql);
    } finally {
      connection.release();
    }
  };
  const call = (name: string, key: string) =>
    `SELECT ${name}(hashtextextended('${key}', 0))`;
  return [{
    name: "pg_advisory_lock",
    hold: (key) =>
      execute(call("pg_advisory_lock", key), call("pg_advisory_unlock", key)),
  }, {
    name: "pg_advisory_xact_lock",
    hold: (key) =>
      execute("BEGIN", call("pg_advisory_xact_lock", key), "COMMIT"),
  }];
}

/** Returns the locks per second that one loop for each of `keys` achieves. */
export async function measureRate(
  { hold }: Subject,
  keys: readonly string[],
  ms: number,
): Promise<number> {
  const startedAt = performance.now();
  let count = 0;
  await Promise.all(keys.map(async (key) => {
    while (performance.now() < startedAt + ms) {
      await hold(key);
      count++;
    }
  }));
  return count / (performance.now() - startedAt) * 1_000;
}
