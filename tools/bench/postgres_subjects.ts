/** The ways to lock a key in PostgreSQL: this library, a bare lease, and the server's advisory locks. */
import { Socket } from "node:net";

import type { LockTarget } from "../../mod.ts";
import type { PostgresClient } from "../../src/addons/postgres/mod.ts";
import { startPostgres } from "../../tests/support/postgres/server.ts";
import { runtime } from "../../tests/support/processes/process.ts";
import { TTL_MS } from "./harness.ts";
import { load, type PgPackage, type PgPool } from "./packages.ts";

/** One way to lock a key. */
export interface Subject {
  readonly name: string;
  /**
   * Acquires `key`, calls `during` and releases the key. All subjects except the bare lease wait if
   * it is taken.
   */
  hold(key: string, during?: () => Promise<void>): Promise<void>;
  /** Returns how many connections it has needed for its holders and waiters. */
  connections(): number;
}

/** The defaults of PostgreSQL, where the tests' servers have other values. */
const DEFAULTS = {
  autovacuum_naptime: "1min",
  fsync: "on",
  full_page_writes: "on",
  max_wal_size: "1GB",
  shared_buffers: "128MB",
};

/** Keeps a pool from closing its connections while other subjects have their turns. */
export const KEEP_CONNECTIONS = { idleTimeoutMillis: 0 };

/** Returns the options of a pool whose server seems `ms` away, because each write is that late. */
export function awayBy(ms: number): object {
  class DistantSocket extends Socket {
    override _write(...args: Parameters<Socket["_write"]>): void {
      setTimeout(() => super._write(...args), ms);
    }
    override _writev(
      ...args: Parameters<NonNullable<Socket["_writev"]>>
    ): void {
      setTimeout(() => super._writev!(...args), ms);
    }
  }
  return ms > 0 ? { stream: () => new DistantSocket() } : {};
}

/** Starts a server that flushes each commit to disk, as one in production does. */
export function startDurableServer(): ReturnType<typeof startPostgres> {
  return startPostgres({ settings: DEFAULTS });
}

export async function openPool(
  url: string,
  max: number,
  options: object = {},
): Promise<PgPool> {
  const { default: { Pool } } = await load<PgPackage>("pg");
  return new Pool({ connectionString: url, max, ...options });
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
export async function ours(
  target: LockTarget,
  more: { localTurns?: number } = {},
): Promise<Subject["hold"]> {
  const { withLock } = await loadEntryPoint<typeof import("../../mod.ts")>(
    "mod",
  );
  const options = { waitMs: 60_000, ...more };
  return (key, during) =>
    withLock<void>(target, key, during ?? (() => {}), options);
}

export async function oursOnPostgres(
  pool: PgPool,
  more: { localTurns?: number } = {},
): Promise<Subject> {
  const { postgres } = await loadEntryPoint<
    typeof import("../../src/addons/postgres/mod.ts")
  >("src/addons/postgres/mod");
  return {
    name: "ours on PostgreSQL",
    hold: await ours(postgres(pool as unknown as PostgresClient), more),
    // One more connection listens for notifications.
    connections: () => pool.totalCount + 1,
  };
}

/** Returns the smallest lock that expires and survives a crash, and creates its table. */
export async function bareLease(pool: PgPool): Promise<Subject> {
  await pool.query(`CREATE TABLE leases (
    key text COLLATE "C" PRIMARY KEY, owner text NOT NULL, until timestamptz NOT NULL)`);
  const acquire =
    `INSERT INTO leases VALUES ($1, $2, now() + interval '${TTL_MS} ms')
    ON CONFLICT (key) DO UPDATE SET owner = excluded.owner, until = excluded.until
    WHERE leases.until < now()`;
  const release = "DELETE FROM leases WHERE key = $1 AND owner = $2";
  return {
    name: "bare lease",
    async hold(key, during) {
      const owner = crypto.randomUUID();
      for (const sql of [acquire, release]) {
        const { rowCount } = await pool.query(sql, [key, owner]);
        if (rowCount !== 1) {
          throw new Error("The lease was not acquired, or was lost");
        }
        if (during && sql === acquire) await during();
      }
    },
    connections: () => pool.totalCount,
  };
}

/** Returns the advisory lock of a session, and that of a transaction. */
export function advisoryLocks(pool: PgPool): Subject[] {
  const execute = async (
    acquire: readonly string[],
    release: string,
    during?: () => Promise<void>,
  ) => {
    const connection = await pool.connect();
    try {
      for (const sql of acquire) await connection.query(sql);
      if (during) await during();
      await connection.query(release);
    } finally {
      connection.release();
    }
  };
  const call = (name: string, key: string) =>
    `SELECT ${name}(hashtextextended('${key}', 0))`;
  const connections = () => pool.totalCount;
  return [{
    name: "pg_advisory_lock",
    hold: (key, during) =>
      execute(
        [call("pg_advisory_lock", key)],
        call("pg_advisory_unlock", key),
        during,
      ),
    connections,
  }, {
    name: "pg_advisory_xact_lock",
    hold: (key, during) =>
      execute(["BEGIN", call("pg_advisory_xact_lock", key)], "COMMIT", during),
    connections,
  }];
}

/** Returns the locks per second that `callers` achieve together, each calling `hold` in a loop. */
export async function measureRate(
  hold: () => Promise<void>,
  callers: number,
  ms: number,
): Promise<number> {
  const startedAt = performance.now();
  let count = 0;
  await Promise.all(Array.from({ length: callers }, async () => {
    while (performance.now() < startedAt + ms) {
      await hold();
      count++;
    }
  }));
  return count / (performance.now() - startedAt) * 1_000;
}
