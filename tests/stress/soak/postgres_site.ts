/** The servers of a soak on PostgreSQL: a primary with a synchronous standby. */
import process from "node:process";

import { startPostgres } from "../../support/postgres/server.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { sleep } from "../../support/time/sleep.ts";
import { until } from "../../support/time/until.ts";
import {
  adminQuery,
  awaitStandby,
  REPLICATING,
  startDatabase,
} from "../servers/postgres.ts";
import { LONGEST_MS } from "./faults.ts";
import type { Site } from "./site.ts";

/** How long to wait for all leases to end after a round. */
const LEFT_MS = 60_000;

/** Selects the workers' sessions. Our own queries use another role. */
const OTHERS = "FROM pg_stat_activity WHERE usename = 'lock'";

/** Starts the primary and its standby. */
export async function startPostgresSite(): Promise<Site> {
  let primary = await startDatabase();
  const startStandby = () =>
    startPostgres({ standbyOf: primary, settings: REPLICATING });
  let standby = await startStandby();
  await awaitStandby(primary);
  const endpoint = await startProxy(primary.port);
  return {
    protocol: "postgres",
    ports: [endpoint.port],
    faults: [
      async function hang(random) {
        primary.freeze();
        await sleep(LONGEST_MS * random());
        primary.thaw();
      },
      async function hangStandby(random) {
        standby.freeze();
        await sleep(LONGEST_MS * random());
        standby.thaw();
      },
      async function hangBackend(random) {
        const [backend] = await adminQuery(
          primary,
          `SELECT pid ${OTHERS} ORDER BY random() LIMIT 1`,
        );
        if (backend === undefined) return;
        signal(Number(backend.pid), "SIGSTOP");
        await sleep(LONGEST_MS * random());
        signal(Number(backend.pid), "SIGCONT");
      },
      function restart() {
        return primary.restart();
      },
      function endBackends() {
        return adminQuery(
          primary,
          `SELECT pg_terminate_backend(pid) ${OTHERS} AND random() < 0.3`,
        );
      },
      function endSubscriptions() {
        return adminQuery(
          primary,
          `SELECT pg_terminate_backend(pid) ${OTHERS} AND query LIKE '%LISTEN%'`,
        );
      },
      async function failOver() {
        const former = primary;
        await former.kill();
        await adminQuery(standby, "SELECT pg_promote()");
        primary = standby;
        endpoint.moveTo(primary.port);
        endpoint.cut();
        await former.stop();
        standby = await startStandby();
        await awaitStandby(primary);
      },
    ],
    async nothingLeft() {
      let left: string[] = [];
      await until("no lock or waiter is left", async () => {
        const rows = await adminQuery(
          primary,
          `SELECT dreamer_lock.sweep('{"idleMs": 0}')`,
          `SELECT key FROM dreamer_lock.locks WHERE waiting > 0 OR holders <> '{}'
            UNION SELECT id FROM dreamer_lock.queue`,
        );
        left = rows.map(({ key }) => String(key));
        return left.length === 0;
      }, LEFT_MS).catch(() => {
        throw new Error(`left behind: ${left.join(", ")}`);
      });
    },
    async [Symbol.asyncDispose]() {
      await endpoint.stop();
      await standby.stop();
      await primary.stop();
    },
  };
}

/** Sends a signal to a process that may already have exited. */
function signal(pid: number, name: NodeJS.Signals): void {
  try {
    process.kill(pid, name);
  } catch {
    // The process has exited, so there is nothing to do.
  }
}
