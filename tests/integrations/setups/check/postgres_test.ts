/** `checkSetup()` finds the unsafe settings of PostgreSQL, and changes nothing. */
import { assert, assertEquals, assertMatch } from "@std/assert";

import { postgres, SETUP } from "@dreamer/utils/lock/postgres";
import { startPgBouncer } from "../../../support/postgres/pgbouncer.ts";
import { freePort } from "../../../support/network/ports.ts";
import { pgKind } from "../../../support/postgres/clients.ts";
import { addResults, rowsReadBy } from "../../../support/postgres/rows.ts";
import { setupOf } from "../../../support/postgres/revisions.ts";
import {
  postgresVersion,
  startPostgres,
  startSmallPostgres,
} from "../../../support/postgres/server.ts";
import { startProxy } from "../../../support/network/proxy.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { all, assertLevels, openPool } from "./findings.ts";

const GRANT = "GRANT USAGE ON SCHEMA dreamer_lock TO app";

/** Starts a server. `on` uses the role `app`, which has no privileges, and `run` is a superuser. */
async function start(settings: Record<string, string> = {}) {
  const server = await startPostgres({ settings, hasOneDatabase: true });
  const [admin, app] = [openPool(server, "postgres"), openPool(server, "app")];
  await admin.query("CREATE ROLE app LOGIN");
  const run = (sql: string) => admin.query(sql);
  const isStreaming = async () =>
    (await run("SELECT FROM pg_stat_replication WHERE state = 'streaming'"))
      .rowCount;
  return {
    server,
    run,
    on: postgres(app),
    untilStreaming: () => until("the server streams its log", isStreaming),
    async [Symbol.asyncDispose]() {
      await Promise.all([admin.end(), app.end()]);
      await server.stop();
    },
  };
}

test("a recommended setup passes for a role with only USAGE", async () => {
  await using it = await start({ fsync: "on", synchronous_commit: "off" });
  await it.run(`${SETUP}; ${GRANT}`);
  const found = await assertLevels(it.on, {});
  assertEquals(
    Object.values(found).map(({ level }) => level),
    Array(13).fill("ok"),
  );
});

test("the check works through PgBouncer, and installs nothing", async () => {
  await using it = await start({ fsync: "off" });
  await using pooler = await startPgBouncer(it.server, 1);
  await using pool = openPool(pooler);
  await assertLevels(postgres(pool), {
    durability: "warning",
    "postgres-schema": "ok",
  });
  const { rows } = await it.run("SELECT to_regnamespace('dreamer_lock') AS id");
  assertEquals(rows, [{ id: null }]);
});

test("the role must be able to use or install the schema", async () => {
  await using it = await start();
  await assertLevels(it.on, { "postgres-schema": "danger" });
  for (
    const [sql, level] of [
      [`CREATE SCHEMA dreamer_lock; ${GRANT}`, "danger"],
      ["ALTER SCHEMA dreamer_lock OWNER TO app", "ok"],
      [`DROP SCHEMA dreamer_lock; ${SETUP}`, "danger"],
      [GRANT, "ok"],
      ["DROP TABLE dreamer_lock.locks CASCADE", "danger"],
      [SETUP, "ok"],
      ["REVOKE ALL ON FUNCTION dreamer_lock.release FROM PUBLIC", "danger"],
    ] as const
  ) {
    await it.run(sql);
    await assertLevels(it.on, { "postgres-schema": level });
  }
});

test("an old schema is a warning that says why to upgrade, and the check leaves it as it is", async () => {
  await using it = await start();
  await using owner = openPool(it.server);
  for (const revision of [1, 3, 7]) {
    await owner.query(`${setupOf(revision)}; ${GRANT}`);
    for (const on of [postgres(owner), it.on]) {
      const found = await assertLevels(on, { "postgres-schema": "warning" });
      const { message, remedy } = found["postgres-schema"];
      assertMatch(message, on === it.on ? /can't upgrade/ : /will upgrade/);
      assertMatch(remedy, /SETUP.* can run its own SQL as the owner/);
    }
  }
});

test("the schema of 3.0.0 needs no warning, whether or not the role can upgrade it", async () => {
  await using it = await start();
  await using owner = openPool(it.server);
  await owner.query(`${setupOf(8)}; ${GRANT}`);
  for (const on of [postgres(owner), it.on]) {
    await assertLevels(on, { "postgres-schema": "ok" });
  }
});

test("a standby is a danger, and its primary gets a warning unless it waits for it", async () => {
  await using it = await start();
  const settings = { default_transaction_isolation: "serializable" };
  await using standby = await startPostgres({ standbyOf: it.server, settings });
  await using pool = openPool(standby);
  await assertLevels(postgres(pool), { primary: "danger", connection: "ok" });
  await it.untilStreaming();
  await assertLevels(it.on, { primary: "ok", failover: "warning" });
  await it.run("ALTER SYSTEM SET synchronous_standby_names = '*'");
  await it.run("SELECT pg_reload_conf()");
  await until(
    "the setting applies",
    async () =>
      (await it.run(
        "SELECT FROM pg_stat_replication WHERE sync_state = 'sync'",
      )).rowCount,
  );
  await using fresh = openPool(it.server);
  await assertLevels(postgres(fresh), { failover: "ok" });
});

test("a missing synchronous standby gets a warning", async () => {
  // Our functions override synchronous_commit, so only they would wait.
  await using it = await start({
    synchronous_standby_names: "gone",
    synchronous_commit: "local",
  });
  await assertLevels(it.on, { failover: "warning" });
});

test("a read-only session is a danger", async () => {
  await using it = await start();
  await it.run("ALTER ROLE app SET default_transaction_read_only = on");
  await assertLevels(it.on, { primary: "danger" });
});

test("logical replication is reported on both sides, but is no failover", async () => {
  await using source = await start({ wal_level: "logical" });
  await using copy = await start();
  await source.run("CREATE PUBLICATION everything FOR ALL TABLES");
  await assertLevels(source.on, { "postgres-publication": "warning" });
  await Promise.all([source.run(SETUP), copy.run(SETUP)]);
  const url = source.server.url.replace("lock@", "postgres@");
  await copy.run(
    `CREATE SUBSCRIPTION move CONNECTION '${url}' PUBLICATION everything WITH (copy_data = false)`,
  );
  await source.untilStreaming();
  await assertLevels(source.on, {
    "postgres-publication": "unknown",
    failover: "ok",
  });
  await assertLevels(copy.on, { "postgres-subscriber": "danger" });
});

test("a schema that PUBLIC can use gets a warning", async () => {
  await using it = await start();
  await it.run(`${SETUP}; GRANT USAGE ON SCHEMA dreamer_lock TO PUBLIC`);
  await assertLevels(it.on, { "postgres-access": "warning" });
  await it.run("REVOKE ALL ON FUNCTION dreamer_lock.force_release FROM PUBLIC");
  await assertLevels(it.on, all("ok", "postgres-access", "postgres-schema"));
});

const READER = "another login role in pg_read_all_data gets a warning";
if (parseInt(postgresVersion()) < 14) {
  test.inapplicable(READER, "that role exists since PostgreSQL 14");
} else {
  test(READER, async () => {
    await using it = await start();
    await it.run(`${SETUP}; CREATE ROLE bi; GRANT pg_read_all_data TO app, bi`);
    await assertLevels(it.on, { "postgres-access": "ok" });
    await it.run("ALTER ROLE bi LOGIN");
    await assertLevels(it.on, { "postgres-access": "warning" });
    const functions = "EXECUTE ON ALL FUNCTIONS IN SCHEMA dreamer_lock";
    await it.run(`REVOKE ${functions} FROM PUBLIC; GRANT ${functions} TO app`);
    const expected = all("ok", "postgres-access", "postgres-schema");
    const { message } =
      (await assertLevels(it.on, expected))["postgres-access"];
    assertMatch(message, /can still read owners and results/);
  });
}

test("a revoked catalog is unknown, and hides nothing else", async () => {
  await using it = await start();
  await it.run(`${SETUP}; ${GRANT}`);
  for (
    const [source, code] of [
      ["pg_stat_replication", "failover"],
      ["pg_subscription_rel", "postgres-subscriber"],
      ["pg_publication", "postgres-publication"],
      ["pg_roles", "postgres-access"],
      ["pg_proc", "postgres-schema"],
      ["FUNCTION version", "server-kind"],
      ["FUNCTION clock_timestamp", "clock"],
      ["FUNCTION pg_is_in_recovery", "primary"],
    ]
  ) {
    await assertLevels(it.on, { [code]: "ok" });
    await it.run(`REVOKE ALL ON ${source} FROM PUBLIC`);
    await assertLevels(it.on, { [code]: "unknown", connection: "ok" });
  }
});

test("stand-ins for CockroachDB, YugabyteDB and a wrong clock are reported", async () => {
  await using it = await start({ search_path: "public,pg_catalog" });
  await it.run(`CREATE FUNCTION clock_timestamp() RETURNS timestamptz
    LANGUAGE sql AS $$ SELECT now() + '1 minute' $$`);
  // CockroachDB lacks this function.
  await it.run("ALTER FUNCTION starts_with RENAME TO hidden_starts_with");
  for (const version of ["CockroachDB CCL v25", "PostgreSQL 15.2-YB-2.25"]) {
    await it.run(`CREATE OR REPLACE FUNCTION version() RETURNS text
      LANGUAGE sql AS $$ SELECT '${version}'::text $$`);
    await assertLevels(it.on, { "server-kind": "danger", clock: "warning" });
  }
});

test("a server that refuses the first connection, or replies slowly, is no danger", async () => {
  await using server = await startSmallPostgres();
  await using proxy = await startProxy(server.port);
  const url = server.url.replace(`:${server.port}`, `:${proxy.port}`);
  await using pool = openPool({ url });
  proxy.refuse(true);
  const checking = assertLevels(postgres(pool), { connection: "ok" });
  await until("a connection is refused", () => proxy.refused > 0);
  proxy.refuse(false);
  await checking;
  // Together, the statements of the check now take more than 5 seconds.
  proxy.delayReplies(500);
  await assertLevels(postgres(pool), { connection: "ok" });
});

test("a failed connection is a danger that names its cause, and says whether it may pass", async () => {
  await using it = await start();
  await it.run("CREATE ROLE limited LOGIN CONNECTION LIMIT 0");
  const { url } = it.server;
  await using stranger = openPool(it.server, "stranger");
  await using mistyped = openPool({ url: url.replace(/\w+$/, "shpo") });
  await using limited = openPool(it.server, "limited");
  await using down = openPool({
    url: url.replace(/:\d+\//, `:${await freePort()}/`),
  });
  await using exhausted = openPool(it.server, "app", { max: 1 });
  const only = await exhausted.connect();
  const cases = [
    [stranger, /does not allow this user/, undefined],
    [mistyped, /no such database/, undefined],
    [limited, /too many connections/, true],
    [down, /did not reply \(ECONNREFUSED\)/, true],
    [exhausted, /no free connection/, true],
  ] as const;
  await Promise.all(cases.map(async ([pool, cause, isTransient]) => {
    const { connection } = await assertLevels(postgres(pool), {
      connection: "danger",
    });
    assertMatch(connection.message, cause);
    assertEquals(connection.isTransient, isTransient, connection.message);
  })).finally(() => only.release());
});

test("a table gets a warning only if it is large, and no sweep has finished for a day", async () => {
  await using it = await start();
  await using db = await pgKind.open(it.server.url);
  const assertLevel = (level: "ok" | "warning" | "unknown") =>
    assertLevels(it.on, { "postgres-sweep": level });
  // The keys stay in use meanwhile.
  const passTwoDays = () =>
    db.query(`UPDATE dreamer_lock.locks SET gen = gen - 2 * 86400000;
      UPDATE dreamer_lock.swept SET at = at - 2 * 86400000 WHERE at > 0`);

  await assertLevel("ok");
  await db.query(`${setupOf(5)}; ${GRANT}`);
  await addResults(db, "a", 10_000, "kept");
  await assertLevel("unknown");
  await db.query(SETUP);
  await assertLevel("ok");

  await passTwoDays();
  await assertLevel("warning");
  const rows = await rowsReadBy(db, "SELECT dreamer_lock.unswept_ms('{}')");
  assert(rows < 1_000, `the check read ${rows} rows`);
  await db.query(`SELECT dreamer_lock.sweep('{"forMs": 0}')`);
  await assertLevel("warning");
  await db.query(`SELECT dreamer_lock.sweep('{"forMs": 600000}')`);
  await assertLevel("ok");

  await passTwoDays();
  await assertLevel("warning");
  await db.query("TRUNCATE dreamer_lock.locks");
  await addResults(db, "a", 100, "expired");
  await assertLevel("ok");
});
