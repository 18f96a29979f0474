/** A PostgreSQL server that can fail. */
import { Client } from "pg";

import { SETUP } from "../../../src/postgres.ts";
import {
  type PostgresServer,
  startPostgres,
} from "../../support/postgres_server.ts";
import { until } from "../../support/until.ts";
import type { Replica, Server } from "./server.ts";

/** A standby that was away goes on where it was, and at once. */
export const REPLICATING = {
  wal_keep_size: "64MB",
  wal_retrieve_retry_interval: "100ms",
};

type Row = Record<string, unknown>;

/** Sends statements as an administrator; gives the rows of the last one. */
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

/** Has every commit wait for the standby from now on. */
export async function awaitStandby(server: PostgresServer): Promise<void> {
  await adminQuery(
    server,
    "ALTER SYSTEM SET synchronous_standby_names = '*'",
    "SELECT pg_reload_conf()",
  );
  await until("the standby has all data", async () => {
    const [row] = await adminQuery(
      server,
      `SELECT FROM pg_stat_replication
        WHERE sync_state = 'sync' AND flush_lsn >= pg_current_wal_lsn()`,
    );
    return row !== undefined;
  });
}

/** Starts a server in which the schema is installed, as by a migration. */
export async function startDatabase(): Promise<PostgresServer> {
  const server = await startPostgres({ settings: REPLICATING });
  await adminQuery(server, SETUP, "GRANT USAGE ON SCHEMA dreamer_lock TO lock");
  return server;
}

/** The same server, as scenarios use it. */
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
    // The lock was granted only when the standby had it.
    caughtUp: () => Promise.resolve(),
    promote,
    async takeOver() {
      await primary.shutDown();
      await promote();
    },
    [Symbol.asyncDispose]: () => standby.stop(),
  };
}
