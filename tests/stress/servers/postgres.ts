/** Implements the `Server` interface for PostgreSQL. */
import { Client } from "pg";

import { SETUP } from "../../../src/addons/postgres/mod.ts";
import {
  type PostgresServer,
  startPostgres,
} from "../../support/postgres/server.ts";
import { until } from "../../support/time/until.ts";
import type { Replica, Server } from "./server.ts";

/** Settings that let a standby resume replication quickly after an interruption. */
export const REPLICATING = {
  wal_keep_size: "64MB",
  wal_retrieve_retry_interval: "100ms",
};

type Row = Record<string, unknown>;

/** Runs statements as the superuser, and returns the rows of the last one. */
export async function adminQuery(
  { host, port }: { readonly host: string; readonly port: number },
  ...statements: string[]
): Promise<Row[]> {
  const client = new Client({ host, port, user: "postgres", database: "lock" });
  client.on("error", () => {});
  await client.connect();
  try {
    let rows: Row[] = [];
    for (const sql of statements) ({ rows } = await client.query(sql));
    return rows;
  } finally {
    await client.end();
  }
}

/** Makes replication synchronous, and waits until the standby has caught up. */
export async function awaitStandby(server: PostgresServer): Promise<void> {
  await adminQuery(
    server,
    "ALTER SYSTEM SET synchronous_standby_names = '*'",
    "SELECT pg_reload_conf()",
  );
  await until("the standby has caught up", async () => {
    const [row] = await adminQuery(
      server,
      `SELECT FROM pg_stat_replication
        WHERE sync_state = 'sync' AND flush_lsn >= pg_current_wal_lsn()`,
    );
    return row !== undefined;
  });
}

/** Starts a server and installs the schema, as a migration would. */
export async function startDatabase(): Promise<PostgresServer> {
  const server = await startPostgres({ settings: REPLICATING });
  await adminQuery(server, SETUP, "GRANT USAGE ON SCHEMA dreamer_lock TO lock");
  return server;
}

/** Wraps `server` in the interface that scenarios use. */
export function postgresServer(server: PostgresServer): Server {
  const { port, freeze, thaw, kill, restart } = server;
  return {
    port,
    freeze,
    thaw,
    kill,
    restart,
    async refuseWrites(on) {
      await adminQuery(
        server,
        `ALTER SYSTEM SET default_transaction_read_only = ${on}`,
        "SELECT pg_reload_conf()",
      );
    },
    async deleteLocks() {
      await adminQuery(server, "DROP SCHEMA dreamer_lock CASCADE");
    },
    startReplica: (isBehind = false) => startReplica(server, isBehind),
    [Symbol.asyncDispose]: () => server.stop(),
  };
}

async function startReplica(
  primary: PostgresServer,
  isBehind: boolean,
): Promise<Replica> {
  const standby = await startPostgres({
    standbyOf: primary,
    settings: isBehind ? { primary_conninfo: "" } : REPLICATING,
  });
  if (!isBehind) await awaitStandby(primary);
  const { port, freeze, thaw } = standby;
  const promote = async () => {
    await adminQuery(standby, "SELECT pg_promote()");
  };
  return {
    port,
    freeze,
    thaw,
    // Replication is synchronous, so the standby already has every granted lock.
    caughtUp: () => Promise.resolve(),
    promote,
    async takeOver() {
      await primary.shutDown();
      await promote();
    },
    [Symbol.asyncDispose]: () => standby.stop(),
  };
}
