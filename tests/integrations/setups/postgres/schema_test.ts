/** How the schema is installed, which permissions it needs, and how its rows are cleaned up. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { randomBytes } from "node:crypto";

import {
  acquireLock,
  fencedSet,
  forgetResult,
  inspectLock,
  listLocks,
  LockBackendError,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { guard, postgres, SETUP } from "@dreamer/utils/lock/postgres";
import { claimOf } from "../../../support/redis/direct.ts";
import { pgKind } from "../../../support/postgres/clients.ts";
import { test } from "../../../support/test.ts";
import { lockAndRelease, useDatabases } from "./databases.ts";

const { newDatabase, root, server, urlOf } = useDatabases();

test("every public function except inspect and list is VOLATILE", async () => {
  const app = await pgKind.open(urlOf("lock", await newDatabase("volatile")));
  await withLock(postgres(app.client), "k", () => {});
  const rows = await app.query(
    "SELECT proname::text FROM pg_proc WHERE prosecdef AND provolatile <> 'v' " +
      "AND pronamespace = 'dreamer_lock'::regnamespace ORDER BY 1",
  );
  assertEquals(rows.map(({ proname }) => proname), ["inspect", "list"]);
  await app.close();
});

test("only an owner with exactly 32 digits has an inbox and permits", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("marks")));
  await db.query(SETUP);
  const read = (start: string) =>
    db.query(
      "SELECT dreamer_lock.inbox(o), dreamer_lock.permits(o) " +
        `FROM concat('${start}', '@ab*#&8:a@b&9') o`,
    );
  const digits = "0123456789abcdef".repeat(2);
  assertEquals(await read(digits), [{ inbox: "ab*", permits: 8 }]);
  const fewer = digits.slice(1);
  for (const start of [fewer, `${digits}0`, `${fewer}g`, `${fewer}@`]) {
    assertEquals(await read(start), [{ inbox: null, permits: 0 }], start);
  }
});

test("processes that start concurrently install the schema once", async () => {
  const name = await newDatabase("many");
  const all = await Promise.all(
    Array.from({ length: 6 }, () => pgKind.open(urlOf("lock", name))),
  );
  const results = await Promise.all(
    all.map((one, i) => withLock(postgres(one.client), `k${i}`, () => "done")),
  );
  assertEquals(results, all.map(() => "done"));
  // Every further installation would block the processes that use locks.
  const others = "SELECT FROM pg_proc p JOIN pg_namespace n " +
    "ON n.oid = p.pronamespace AND n.nspname = 'dreamer_lock' " +
    "WHERE p.xmin <> n.xmin";
  assertEquals(await all[0].query(others), []);
  // If someone drops the schema, the next call installs it again.
  await all[0].query("DROP SCHEMA dreamer_lock CASCADE");
  assertEquals(await lockAndRelease(all[0]), "done");
  await Promise.all(all.map((one) => one.close()));
});

test("a call reports that tables were dropped, and SETUP restores them", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("orm")));
  assertEquals(await lockAndRelease(db), "done");
  // Some ORMs drop the tables that belong to no entity, and leave the functions.
  for (const table of ["locks", "queue", "swept", "withdrawn"]) {
    await db.query(`DROP TABLE dreamer_lock.${table} CASCADE`);
  }
  await assertRejects(
    () => acquireLock(postgres(db.client), "k"),
    LockBackendError,
    'part of the schema "dreamer_lock" was dropped, possibly by an ORM; run SETUP again',
  );
  await db.query(SETUP);
  assertEquals(await lockAndRelease(db), "done");
});

for (
  const [i, grant] of [
    "CREATE SCHEMA dreamer_lock AUTHORIZATION app",
    "CREATE SCHEMA dreamer_lock; GRANT USAGE, CREATE ON SCHEMA dreamer_lock TO app",
  ].entries()
) {
  test(`the first call and SETUP need no more than ${grant}`, async () => {
    const name = await newDatabase(`empty${i}`);
    await using admin = await pgKind.open(urlOf("postgres", name));
    await using app = await pgKind.open(urlOf("app", name));
    await admin.query(grant);
    assertEquals(await lockAndRelease(app), "done");
    await admin.query(`DROP SCHEMA dreamer_lock CASCADE; ${grant}`);
    await app.query(SETUP);
    assertEquals(await lockAndRelease(app), "done");
  });
}

test("a large result or value is written once, however often its key is locked", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("large")));
  const on = postgres(db.client);
  const text = randomBytes(10_000).toString("hex");
  await once(on, "k", () => text, { keep: 600 });
  await fencedSet(on, "k", text, 1);
  const [{ toast }] = await db.query(`SELECT reltoastrelid::regclass AS toast
    FROM pg_class WHERE oid = 'dreamer_lock.locks'::regclass`);
  await using admin = await pgKind.open(urlOf("postgres", "large"));
  const chunks = () =>
    admin.query(`SELECT DISTINCT chunk_id FROM ${toast} ORDER BY 1`);
  const stored = await chunks();
  assertEquals(stored.length, 2);
  await withLock(on, "k", async () => {
    const waiter = { ...claimOf("k"), fencing: false };
    await on.queue!.enqueue([waiter]);
    on.queue!.withdraw(waiter);
    await on.waitForDiscards!();
  }, { fencing: true });
  assertEquals(await chunks(), stored);
  assertEquals(await once(on, "k", () => "again", { keep: 600 }), text);
});

test("listing locks doesn't examine the rows that have no holders", async () => {
  const url = urlOf("postgres", await newDatabase("listed"));
  await using db = await pgKind.open(url);
  const on = postgres(db.client);
  await once(on, "result", () => 7, { keep: 600 });
  await withLock(on, "token", () => {}, { fencing: true });
  await using _ = await acquireLock(on, "held");
  const keys = [];
  for await (const { key } of listLocks(on, "*")) keys.push(key);
  assertEquals(keys, ["held"]);
  await using counted = await pgKind.open(url);
  const calls = await counted.transaction(async (_, query) => {
    await query("SET LOCAL track_functions = 'all'");
    await query(`SELECT dreamer_lock.list('{"start": ""}')`);
    return await query(
      "SELECT calls::int FROM pg_stat_xact_user_functions WHERE funcname = 'describe_holders'",
    );
  });
  assertEquals(calls, [{ calls: 1 }]);
});

test("an application needs USAGE on the schema, and nothing else", async () => {
  const name = await newDatabase("rights");
  await using app = await pgKind.open(urlOf("app", name));
  await using owner = await pgKind.open(urlOf("lock", name));
  const refused = () =>
    assertRejects(() => lockAndRelease(app), LockBackendError);
  const why = 'Cannot acquire "k": this user may not use the schema ' +
    '"dreamer_lock": have an administrator run the SQL that ' +
    "@dreamer/utils/lock/postgres exports as SETUP, then GRANT USAGE on the schema";
  assertEquals((await refused()).message, why);
  await owner.query(SETUP);
  assertEquals((await refused()).message, why);
  await owner.query("GRANT USAGE ON SCHEMA dreamer_lock TO app");
  assertEquals(await lockAndRelease(app), "done");
  // The application must not read the tables, because owners are secrets.
  await assertRejects(() => app.query("SELECT * FROM dreamer_lock.locks"));
  for (const setting of ["role=lock", "log_statement=all"]) {
    const url = urlOf("app", name, `-c ${setting}`);
    await using withSetting = await pgKind.open(url);
    await assertRejects(
      () => lockAndRelease(withSetting),
      LockBackendError,
      "this user may not set a role or parameter",
    );
  }
  await owner.query(`REVOKE CONNECT ON DATABASE ${name} FROM PUBLIC`);
  await using late = await pgKind.open(urlOf("app", name));
  const { message } = await assertRejects(
    () => lockAndRelease(late),
    LockBackendError,
  );
  const reason = "this user may not connect to the database";
  assertEquals(message, `Cannot acquire "k": ${reason}`);
});

test("a process uses a newer schema, and does not replace it", async () => {
  const name = await newDatabase("newer");
  await using db = await pgKind.open(urlOf("lock", name));
  await db.query(SETUP);
  await db.query(`CREATE OR REPLACE FUNCTION dreamer_lock.version()
    RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 99'`);
  assertEquals(await lockAndRelease(db), "done");
  const error = await assertRejects(() => db.query(SETUP), Error);
  assertEquals(
    error.message,
    'The schema "dreamer_lock" was installed by a newer version of this library',
  );
});

test("a sweep removes unused rows, and keeps held locks and stored results", async () => {
  await using db = await pgKind.open(server().url);
  const on = postgres(db.client);
  const held = await acquireLock(on, "held", { ttl: 60 });
  await lockAndRelease(db);
  await (await acquireLock(on, ["idle", "idle2"])).release();
  await once(on, "result", () => 7, { keep: 60 });
  // A dump of the schema without its data lacks this row too.
  await root().query("DELETE FROM dreamer_lock.swept");
  let calls = 0;
  const keys = async () => {
    // With `forMs: 0`, each call removes only one row.
    for (
      let next = '{"idleMs": 0, "forMs": 0}';
      next.startsWith("{");
      calls++
    ) {
      const sweep = `SELECT dreamer_lock.sweep('${next}') AS next`;
      next = String((await root().query(sweep))[0].next);
    }
    const rows = await root().query("SELECT key FROM dreamer_lock.locks");
    return rows.map(({ key }) => key).sort();
  };
  assertEquals(await keys(), ["held", "result"]);
  assert(calls > 2, "all rows were locked at the same time");
  assert(await held.release());
  assertEquals(await keys(), ["result"]);
});

test("a sweep also removes an older row that a restore left behind a newer one", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("twice")));
  const on = postgres(db.client);
  await once(on, "k", () => "old", { keep: 600 });
  await db.query(`CREATE TABLE dump AS TABLE dreamer_lock.locks;
    UPDATE dump SET gen = gen - 1000; TRUNCATE dreamer_lock.locks`);
  await once(on, "k", () => "new", { keep: 600 });
  await db.query("INSERT INTO dreamer_lock.locks TABLE dump");
  assert(await forgetResult(on, "k"));
  await db.query(`SELECT dreamer_lock.sweep('{"idleMs": 0}')`);
  assertEquals(await once(on, "k", () => "next", { keep: 600 }), "next");
});

test("a sweep removes a dead waiter, and keeps the key's fencing token", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("dead")));
  const on = postgres(db.client);
  const { fencingToken } = await acquireLock(on, "k", { fencing: true });
  await on.queue!.enqueue([{ ...claimOf("k"), fencing: true }]);
  await db.query(`UPDATE dreamer_lock.locks SET holders = '{"dead": [0, 1]}'`);
  await db.query("UPDATE dreamer_lock.queue SET asked = 0");
  await db.query(`SELECT dreamer_lock.sweep('{"idleMs": 0}')`);
  assertEquals(await db.query("SELECT FROM dreamer_lock.queue"), []);
  assertEquals(
    await db.query("SELECT holders, waiting, token FROM dreamer_lock.locks"),
    [{ holders: {}, waiting: 0, token: `${fencingToken}` }],
  );
});

test("guard() and other calls report that a function was dropped", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("part")));
  const on = postgres(db.client);
  await using lock = await acquireLock(on, "k");
  await db.query("DROP FUNCTION dreamer_lock.guard, dreamer_lock.inspect");
  const guarded = () => db.transaction((tx) => guard(tx, lock));
  for (const call of [guarded, () => inspectLock(on, "k")]) {
    await assertRejects(call, LockBackendError, "run SETUP");
  }
  await db.query(SETUP);
  await guarded();
});

test("a migration that runs SETUP again doesn't block locks", async () => {
  await using app = await pgKind.open(
    urlOf("lock", await newDatabase("again")),
  );
  await lockAndRelease(app);
  await app.transaction(async (_, query) => {
    await query(SETUP);
    const on = postgres(app.client);
    const holder = await acquireLock(on, "k");
    const options = { waitMs: 50, throwOnFail: false } as const;
    assertEquals(await acquireLock(on, "k", options), null);
    await holder.release();
  });
}, { allowTimers: "who waited listens on for a second" });
