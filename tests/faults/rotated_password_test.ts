/** A password changes on the server some time before a waiting process learns the new one. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";
import { readFileSync, writeFileSync } from "node:fs";
import pg from "pg";
import { createClient } from "redis";

import {
  acquireLock,
  lead,
  LockBackendError,
  type LockTarget,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { untilNotifiable } from "../support/notifiable.ts";
import { pgKind } from "../support/postgres/clients.ts";
import { startPostgres } from "../support/postgres/server.ts";
import { type RedisServer, startRedis } from "../support/redis/server.ts";
import { sleep } from "../support/time/sleep.ts";
import { test } from "../support/test.ts";
import { until } from "../support/time/until.ts";

const TIMERS = { allowTimers: "clients and clean-ups are still retrying" };

const stand = (on: LockTarget) => lead(on, "k", () => "led").catch(String);

/** Gives the user `app` this password, and closes its connections. */
async function setPassword(server: RedisServer, password: string) {
  const rules = ["reset", "on", `>${password}`, "~*", "&*", "+@all"];
  await server.command("ACL", "SETUSER", "app", ...rules);
  await server.command("CLIENT", "KILL", "USER", "app");
}

const openAsApp = ({ host, port }: RedisServer) =>
  new Redis({ host, port, username: "app", password: "old" }).on(
    "error",
    () => {},
  );

test(
  "Redis: standbys take over after their clients have got the new password",
  async () => {
    await using server = await startRedis({ password: "admin" });
    let password = "old";
    await setPassword(server, password);
    const admin = new Redis(server.url);
    const ioredis = openAsApp(server);
    const nodeRedis = await createClient({
      socket: { host: server.host, port: server.port },
      credentialsProvider: {
        type: "async-credentials-provider",
        credentials: () => Promise.resolve({ username: "app", password }),
      },
    }).on("error", () => {}).connect();
    try {
      const leader = await acquireLock(admin, "k", { ttl: 600 });
      const standbys = Promise.all([ioredis, nodeRedis].map(stand));
      await untilNotifiable({ on: admin }, "k", 2);
      await setPassword(server, "new");
      await sleep(3_000);
      password = ioredis.options.password = "new";
      await leader.release();
      assertEquals(await standbys, ["led", "led"]);
    } finally {
      admin.disconnect();
      ioredis.disconnect();
      nodeRedis.destroy();
    }
  },
  TIMERS,
);

test(
  "PostgreSQL: a standby makes few failed logins, and takes over with the new password",
  async () => {
    await using server = await startPostgres();
    await using root = await pgKind.open(
      server.url.replace("lock@", "postgres@"),
    );
    await root.query("CREATE ROLE app LOGIN SUPERUSER PASSWORD 'old'");
    const file = String((await root.query("SHOW hba_file"))[0].hba_file);
    writeFileSync(file, `host all app 127.0.0.1/32 md5\n${readFileSync(file)}`);
    await root.query("SELECT pg_reload_conf()");
    let password = "old";
    let logins = 0;
    const pool = new pg.Pool({
      host: server.host,
      port: server.port,
      database: "lock",
      user: "app",
      password: () => (logins++, password),
    }).on("error", () => {});
    try {
      const [admin, app] = [postgres(root.client), postgres(pool)];
      const leader = await acquireLock(admin, "k", { ttl: 600 });
      const standby = stand(app);
      await untilNotifiable({ on: admin }, "k", 1);
      await root.query("ALTER ROLE app PASSWORD 'new'");
      const changedAt = performance.now();
      logins = 0;
      await root.query(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'",
      );
      await sleep(6_000);
      const seconds = (performance.now() - changedAt) / 1_000;
      assert(logins <= seconds + 6, `${logins} logins in ${seconds} seconds`);
      const newcomer = () => acquireLock(app, "k", { waitMs: Infinity });
      await assertRejects(newcomer, LockBackendError, "password");
      password = "new";
      await leader.release();
      assertEquals(await standby, "led");
    } finally {
      await pool.end();
    }
  },
  TIMERS,
);

test(
  "a quorum's waiter moves to the next server if the first refuses its login",
  async () => {
    await using first = await startRedis({ password: "admin" });
    await using second = await startRedis();
    await using third = await startRedis();
    await setPassword(first, "old");
    const clients = [
      openAsApp(first),
      new Redis(second.url),
      new Redis(third.url),
    ];
    try {
      await first.command("SET", "k:turn", "another waiter", "EX", 600);
      const quorum = redlock(clients, { serverTimeoutMs: 10_000 });
      // The signal aborts before the first server's queue would give up.
      const options = { waitMs: Infinity, signal: AbortSignal.timeout(25_000) };
      const waiting = withLock(quorum, "k", () => "ran", options);
      await until("it waits", () => first.command("EXISTS", "{k:turn}:line"));
      await setPassword(first, "new");
      assertEquals(await waiting, "ran");
    } finally {
      for (const client of clients) client.disconnect();
    }
  },
  TIMERS,
);
