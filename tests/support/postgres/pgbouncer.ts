/** Starts a real PgBouncer in transaction mode, on a free port of 127.0.0.1. */
import { spawn } from "node:child_process";
import { once } from "node:events";
import { chmodSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import process from "node:process";

import { findPgBouncer } from "../../../tools/system/find.mjs";
import { freePort } from "../network/ports.ts";
import { type PostgresServer, serverUser } from "./server.ts";
import { until } from "../time/until.ts";

/** A running pooler. */
export interface PgBouncer extends AsyncDisposable {
  /** The URL for the user `lock`. */
  readonly url: string;
}

/** Starts a pooler that shares `poolSize` connections to `server` among all its clients. */
export async function startPgBouncer(
  server: PostgresServer,
  poolSize: number,
): Promise<PgBouncer> {
  const program = findPgBouncer();
  if (program === undefined) {
    throw new Error("PgBouncer is missing. Install it, and add it to PATH");
  }
  const port = await freePort();
  const folder = mkdtempSync(join(tmpdir(), "lock-pgbouncer-"));
  chmodSync(folder, 0o755);
  const settings = join(folder, "pgbouncer.ini");
  writeFileSync(
    settings,
    `[databases]
lock = host=${server.host} port=${server.port} user=lock
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = ${port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = ${poolSize}
server_round_robin = 1
`,
  );
  // Like PostgreSQL, PgBouncer refuses to run as root.
  const asUser = serverUser() ? ["--user", "nobody"] : [];
  const child = spawn(program, [...asUser, settings], {
    stdio: ["ignore", "ignore", "pipe"],
  });
  const kill = () => void child.kill("SIGKILL");
  process.on("exit", kill);
  const closed = once(child, "close");
  let log = "";
  child.stderr.on("data", (chunk) => log += chunk);
  await until("PgBouncer has started", () => {
    if (child.exitCode !== null) {
      throw new Error(`PgBouncer exited during startup:\n${log}`);
    }
    return log.includes("process up");
  });
  return {
    url: `postgres://lock@127.0.0.1:${port}/lock`,
    async [Symbol.asyncDispose]() {
      process.off("exit", kill);
      kill();
      await closed;
      rmSync(folder, { recursive: true });
    },
  };
}
