/** How the schema is installed, used with few rights, updated, swept and removed. */
import { assert, assertEquals, assertFalse, assertRejects } from "@std/assert";
import { randomBytes } from "node:crypto";
import pg from "pg";
import connect from "postgres";

import {
  acquireLock,
  type Backend,
  fencedSet,
  forgetResult,
  inspectLock,
  listLocks,
  LockBackendError,
  LockNotAcquiredError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { guard, postgres, SETUP } from "@dreamer/utils/lock/postgres";
import { adapterOf } from "../../../src/backends/postgres/clients/detect.ts";
import { claimOf } from "../../support/direct.ts";
import {
  type OpenPostgres,
  pgKind,
  postgresJs4,
} from "../../support/postgres_clients.ts";
import {
  type PostgresServer,
  startPostgres,
} from "../../support/postgres_server.ts";
import { startProxy } from "../../support/proxy.ts";
import { stall } from "../../support/stall.ts";
import {
  after,
  before,
  test,
  timersEnd,
  timersLeft,
} from "../../support/test.ts";
import { until } from "../../support/until.ts";

let server: PostgresServer;
/** May do everything. */
let root: OpenPostgres;
before(async () => {
  server = await startPostgres();
  root = await pgKind.open(urlOf("postgres", "lock"));
  await root.query("CREATE ROLE app LOGIN");
});
after(async () => {
  await root.close();
  await server.stop();
  await timersEnd();
});

const urlOf = (user: string, database: string, options = "") =>
  `postgres://${user}@127.0.0.1:${server.port}/${database}?options=${
    encodeURIComponent(options)
  }`;

/** A new database, which belongs to the user `lock`. */
async function newDatabase(name: string): Promise<string> {
  await root.query(`CREATE DATABASE ${name} OWNER lock`);
  return name;
}

const lockAndRelease = ({ client }: OpenPostgres) =>
  withLock(postgres(client), "k", () => "done");

test("a pool gives its label to all of its locks", async () => {
  const app = await pgKind.open(urlOf("lock", await newDatabase("labels")));
  const on = postgres(app.client, { label: "web-3" });
  const { label, id } = await withLock(on, "k", () => inspectLock(on, "k"));
  assertEquals([label, typeof id], ["web-3", "string"]);
  await app.close();
});

test("only the functions that inspect look as if a standby could run them", async () => {
  const app = await pgKind.open(urlOf("lock", await newDatabase("volatile")));
  await withLock(postgres(app.client), "k", () => {});
  const rows = await app.query(
    "SELECT proname::text FROM pg_proc WHERE prosecdef AND provolatile <> 'v' " +
      "AND pronamespace = 'dreamer_lock'::regnamespace ORDER BY 1",
  );
  assertEquals(rows.map(({ proname }) => proname), ["inspect", "list"]);
  await app.close();
});

test("processes that start at once install the schema once", async () => {
  const name = await newDatabase("many");
  const all = await Promise.all(
    Array.from({ length: 6 }, () => pgKind.open(urlOf("lock", name))),
  );
  const results = await Promise.all(
    all.map((one, i) => withLock(postgres(one.client), `k${i}`, () => "done")),
  );
  assertEquals(results, all.map(() => "done"));
  // Each further installation would hold up those who use locks.
  const others = "SELECT FROM pg_proc p JOIN pg_namespace n " +
    "ON n.oid = p.pronamespace AND n.nspname = 'dreamer_lock' " +
    "WHERE p.xmin <> n.xmin";
  assertEquals(await all[0].query(others), []);
  // Removed by hand, it is installed again.
  await all[0].query("DROP SCHEMA dreamer_lock CASCADE");
  assertEquals(await lockAndRelease(all[0]), "done");
  await Promise.all(all.map((one) => one.close()));
});

test("tables that were dropped are named, and SETUP restores them", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("orm")));
  assertEquals(await lockAndRelease(db), "done");
  // As an ORM does with tables that belong to no entity. The functions stay.
  for (const table of ["locks", "queue", "swept", "withdrawn"]) {
    await db.query(`DROP TABLE dreamer_lock.${table} CASCADE`);
  }
  await assertRejects(
    () => acquireLock(postgres(db.client), "k"),
    LockBackendError,
    'a part of the schema "dreamer_lock" was dropped, as by an ORM: run SETUP',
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
    await on.discarded!();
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
      "SELECT calls::int FROM pg_stat_xact_user_functions WHERE funcname = 'live'",
    );
  });
  assertEquals(calls, [{ calls: 1 }]);
});

test("a database that publishes all of its tables has locks, too", async () => {
  const name = await newDatabase("published");
  await using owner = await pgKind.open(urlOf("postgres", name));
  await owner.query("CREATE PUBLICATION everything FOR ALL TABLES");
  await using db = await pgKind.open(urlOf("lock", name));
  for (let i = 0; i < 2; i++) assertEquals(await lockAndRelease(db), "done");
  const left = "SELECT FROM dreamer_lock.locks WHERE holders <> '{}'";
  assertEquals(await db.query(left), []);
});

test("locks work where a backslash in a literal is an escape", async () => {
  const legacy = "-c standard_conforming_strings=off";
  const url = urlOf("lock", await newDatabase("legacy"), legacy);
  await using db = await pgKind.open(url);
  const options = { permits: 2, waitMs: 5_000 };
  const acquire = () => acquireLock(postgres(db.client), "a\\b", options);
  const [first, second] = [await acquire(), await acquire()];
  const waiting = acquire();
  await until(
    "the third waits",
    async () => (await inspectLock(postgres(db.client), "a\\b")).waiting === 1,
  );
  assert(await first.release());
  for (const lock of [second, await waiting]) assert(await lock.release());
});

test("locks work through a client that renames columns", async () => {
  // Statements are sent in another way where transactions are stricter.
  for (const level of ["read committed", "serializable"]) {
    const url = urlOf("lock", "lock");
    const sql = connect(url, {
      transform: connect.pascal,
      connection: { default_transaction_isolation: level },
      onnotice() {},
    } as never);
    try {
      assertEquals(await withLock(postgres(sql), "k", () => "done"), "done");
    } finally {
      await sql.end();
    }
  }
});

test("several keys that are released at once keep nobody waiting", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("keys")));
  const on = postgres(db.client);
  // A key whose holder seems to be in a transaction is not passed to a waiter.
  const left = "SELECT key FROM dreamer_lock.locks WHERE holders <> '{}'";
  for (let round = 0; round < 20; round++) {
    await withLock(on, ["a", "b", "c", "d"], () => {});
    assertEquals(await db.query(left), []);
  }
});

test("a writer that died keeps no reader from joining the others", async () => {
  const url = urlOf("lock", await newDatabase("writer"));
  await using db = await pgKind.open(url);
  await using dying = await pgKind.open(url);
  const on = postgres(db.client);
  const shared = { ttl: 60, shared: true };
  const first = await acquireLock(on, "k", shared);
  const options = { ttl: 60, waitMs: 40_000 };
  const writer = acquireLock(postgres(dying.client), "k", options);
  const count = "SELECT FROM dreamer_lock.queue";
  await until("it waits", async () => (await db.query(count)).length === 1);
  await assertRejects(() => acquireLock(on, "k", shared), LockNotAcquiredError);
  await dying.close();
  await assertRejects(() => writer, LockBackendError);
  const second = await acquireLock(on, "k", { ...shared, waitMs: 40_000 });
  assert(first.isAcquired() && second.isAcquired());
  await second.release();
  await first.release();
});

test("a waiter that died keeps nobody from several keys", async () => {
  const url = urlOf("lock", await newDatabase("two_keys"));
  await using db = await pgKind.open(url);
  await using dying = await pgKind.open(url);
  const on = postgres(db.client);
  const holder = await acquireLock(on, "k", { ttl: 60 });
  const options = { ttl: 60, waitMs: 40_000 };
  const waiter = acquireLock(postgres(dying.client), "k", options);
  const count = "SELECT FROM dreamer_lock.queue";
  await until("it waits", async () => (await db.query(count)).length === 1);
  await dying.close();
  await assertRejects(() => waiter, LockBackendError);
  // It expires, as that of a holder that died, too.
  await holder.extend(0.05);
  await until("both are free", async () => {
    const both = await acquireLock(on, ["j", "k"], { throwOnFail: false });
    return await both?.release() ?? false;
  });
});

test("a waiter that is stopped keeps others from several keys only once", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("once")));
  const on = postgres(db.client);
  const holder = await acquireLock(on, "k", { ttl: 60 });
  // It never asks again, and its process seems to listen.
  const inbox = "0123456789abcdef";
  const session = new pg.Client(urlOf("lock", "once"));
  await session.connect();
  await session.query(`SELECT pg_advisory_lock_shared(x'${inbox}'::bigint)`);
  const stopped = { ...claimOf("k", 0, inbox), ttlMs: 50, fencing: false };
  await on.queue!.enqueue([stopped]);
  await holder.extend(0.05);
  await until("both are free", async () => {
    const both = await acquireLock(on, ["j", "k"], { throwOnFail: false });
    return await both?.release() ?? false;
  }).finally(() => session.end());
});

test("a waiter that is stopped has the lock for 2 s at first", async () => {
  await using wire = await startProxy(server.port);
  const url = urlOf("lock", await newDatabase("stopped"));
  await using db = await pgKind.open(url);
  const app = await pgKind.open(url.replace(`${server.port}`, `${wire.port}`));
  const on = postgres(db.client);
  const holder = await acquireLock(on, "k", { ttl: 60 });
  const options = { ttl: 60, waitMs: 40_000 };
  const waiter = acquireLock(postgres(app.client), "k", options);
  const count = "SELECT FROM dreamer_lock.queue";
  await until("it waits", async () => (await db.query(count)).length === 1);
  wire.freeze();
  // As after 4 seconds.
  await db.query("UPDATE dreamer_lock.queue SET asked = asked - 4000");
  await holder.release();
  const { held, remainingMs = Infinity } = await inspectLock(on, "k");
  assert(held && remainingMs <= 2_000, `${held}, ${remainingMs} ms`);
  wire.cut();
  await app.close();
  await assertRejects(() => waiter, LockBackendError);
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
  // Owners are secrets.
  await assertRejects(() => app.query("SELECT * FROM dreamer_lock.locks"));
  for (const setting of ["role=lock", "log_statement=all"]) {
    const url = urlOf("app", name, `-c ${setting}`);
    await using asking = await pgKind.open(url);
    await assertRejects(
      () => lockAndRelease(asking),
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

const SHUT = [
  ["CONNECTION LIMIT 0", "the server has no connection left"],
  ["ALLOW_CONNECTIONS false", "the database takes no connections for now"],
];

for (const [i, [setting, reason]] of SHUT.entries()) {
  test(`a database with ${setting} is named as the cause, and waited for`, async () => {
    const name = await newDatabase(`shut${i}`);
    await root.query(`ALTER DATABASE ${name} ${setting}`);
    await using db = await pgKind.open(urlOf("lock", name));
    const on = postgres(db.client);
    const waiting = withLock(on, "other", () => "done", { waitMs: 30_000 })
      .catch((error) => error);
    const { message } = await assertRejects(
      () => lockAndRelease(db),
      LockBackendError,
    );
    await root.query(
      `ALTER DATABASE ${name} CONNECTION LIMIT -1 ALLOW_CONNECTIONS true`,
    );
    assertEquals(
      [message, await waiting],
      [`Cannot acquire "k": ${reason}`, "done"],
    );
  });
}

const MOVES = [
  [
    "renamed",
    "ALTER DATABASE renamed RENAME TO aside",
    "ALTER DATABASE aside RENAME TO renamed",
    "the server has no such database",
  ],
  [
    "barred",
    "REVOKE CONNECT ON DATABASE barred FROM PUBLIC, lock",
    "GRANT CONNECT ON DATABASE barred TO lock",
    "this user may not connect to the database",
  ],
];

for (const [name, away, back, reason] of MOVES) {
  test(`a database that is ${name} is named as the cause`, async () => {
    const connectionString = urlOf("lock", await newDatabase(name));
    // No connection outlasts its statement.
    const pool = new pg.Pool({ connectionString, maxUses: 1 });
    const [on, options] = [postgres(pool), { waitMs: Infinity }];
    try {
      await inspectLock(on, "k");
      await root.query(away);
      const acquire = () => acquireLock(on, "k", options);
      await assertRejects(acquire, LockBackendError, reason);
      await root.query(back);
      assert(await (await acquire()).release());
    } finally {
      await releaseAll(on);
      await pool.end();
    }
  });
}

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
    'The schema "dreamer_lock" is of a newer version',
  );
});

test(
  "stricter transactions are no obstacle, and a replica is reported",
  async () => {
    const strict = "-c default_transaction_isolation=serializable";
    await using db = await pgKind.open(urlOf("lock", "lock", strict));
    const on = postgres(db.client);
    const calls = Array.from(
      { length: 5 },
      () => withLock(on, "strict's", () => "done", { waitMs: 30_000 }),
    );
    assertEquals(
      await Promise.all(calls),
      calls.map(() => "done"),
    );

    const readOnly = "-c default_transaction_read_only=on";
    await using replica = await pgKind.open(urlOf("lock", "lock", readOnly));
    const { message, reply } = await assertRejects(
      () => lockAndRelease(replica),
      LockBackendError,
    );
    assertEquals(reply, "25006");
    assertEquals(
      message,
      'Cannot acquire "k": this server is a replica, or the user may only read',
    );
    // Nor does it count that somebody has the lock there, or nobody.
    const lock = await acquireLock(on, "k");
    await assertRejects(
      () => lockAndRelease(replica),
      LockBackendError,
      "Cannot acquire",
    );
    const hold = { key: "free", owner: lock.owner };
    await assertRejects(
      () => postgres(replica.client).inquire(hold),
      LockBackendError,
    );
    await lock.release();
  },
  { allowTimers: "who waited listens on for a second" },
);

test("a lock is had if the server ended idle connections meanwhile", async () => {
  const name = await newDatabase("idle");
  const idle = "-c idle_session_timeout=50";
  const end = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity, " +
    `pg_sleep(0.05) WHERE datname = '${name}'`;
  for (const options of [idle, ""]) {
    await using db = await pgKind.open(urlOf("lock", name, options));
    assertEquals(await lockAndRelease(db), "done");
    const ending = options === "" ? root.query(end) : undefined;
    await new Promise(setImmediate);
    // It can't see that its connections were ended.
    stall(300);
    assertEquals(await lockAndRelease(db), "done");
    await ending;
  }
});

test("a release on a dead connection does not keep others from the lock", async () => {
  await using wire = await startProxy(server.port);
  const url = urlOf("lock", await newDatabase("several"));
  const app = await pgKind.open(url.replace(`${server.port}`, `${wire.port}`));
  const on = postgres(app.client);
  const lock = await acquireLock(on, "k", { ttl: 1 });
  wire.freeze();
  assertEquals(await lock.release(), false, "it has expired");
  assertEquals(await withLock(on, "k", () => "done"), "done");
  wire.cut();
  await app.close();
});

test("a call that gives up while its pool connects has left no lock as that ends", async () => {
  await using wire = await startProxy(server.port);
  wire.delayReplies(50);
  const url = urlOf("lock", await newDatabase("ended"));
  await using there = await pgKind.open(url);
  assertEquals(await lockAndRelease(there), "done");
  for (const keys of ["k", ["k", "l"]]) {
    const app = await pgKind.open(
      url.replace(`${server.port}`, `${wire.port}`),
    );
    const quitter = new AbortController();
    const { signal } = quitter;
    const attempt = acquireLock(postgres(app.client), keys, { signal });
    quitter.abort(new Error("SIGTERM"));
    await assertRejects(() => attempt, Error, "SIGTERM");
    await app.close();
    const on = postgres(there.client);
    assertFalse((await inspectLock(on, "k")).held, `${keys}`);
  }
});

test("what nobody uses is removed, and what is remembered stays", async () => {
  await using db = await pgKind.open(server.url);
  const on = postgres(db.client);
  const held = await acquireLock(on, "held", { ttl: 60 });
  await lockAndRelease(db);
  await (await acquireLock(on, ["idle", "idle2"])).release();
  await once(on, "result", () => 7, { keep: 60 });
  // As in a copy that was made of the schema alone.
  await root.query("DELETE FROM dreamer_lock.swept");
  let calls = 0;
  const keys = async () => {
    // One at a time.
    for (
      let next = '{"idleMs": 0, "forMs": 0}';
      next.startsWith("{");
      calls++
    ) {
      const sweep = `SELECT dreamer_lock.sweep('${next}') AS next`;
      next = String((await root.query(sweep))[0].next);
    }
    const rows = await root.query("SELECT key FROM dreamer_lock.locks");
    return rows.map(({ key }) => key).sort();
  };
  assertEquals(await keys(), ["held", "result"]);
  assert(calls > 2, "all rows were locked at the same time");
  assert(await held.release());
  assertEquals(await keys(), ["result"]);
});

test("a row that was restored behind a newer one never comes back", async () => {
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

test("who died is removed from a key that remembers a token", async () => {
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

test("releaseAll() leaves no timer for the last release", async () => {
  await using db = await pgKind.open(urlOf("lock", "lock"));
  const on = postgres(db.client);
  await timersEnd();
  await withLock(on, "k", () => {});
  const isWaiting = timersLeft() > 0;
  await releaseAll(on);
  assertEquals([isWaiting, timersLeft()], [true, 0]);
});

test("calls with waitMs go on if a connection breaks that was idle", async () => {
  const name = await newDatabase("idle_cut");
  await using wire = await startProxy(server.port);
  const options = { waitMs: 20_000 };
  const calls = [
    (on: Backend) => withLock(on, "cut-1", () => "done", options),
    (on: Backend) => withLock(on, ["cut-2", "cut-3"], () => "done", options),
    (on: Backend) => once(on, "cut-4", () => "done", options),
  ];
  for (const call of calls) {
    await using app = await pgKind.open(
      `postgres://lock@127.0.0.1:${wire.port}/${name}`,
    );
    const on = postgres(app.client);
    await inspectLock(on, "k");
    let isCut = false;
    wire.hangUpOn(([text]) => !isCut && (isCut = text.includes("cut-")));
    assertEquals([await call(on), isCut], ["done", true]);
  }
  await timersEnd();
});

test("a dropped function is named by guard() and by other calls", async () => {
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

test("an exhausted pool of pg is not blamed on the server", async () => {
  const limits = [
    [0, "in 200 ms"],
    [20, "within its connectionTimeoutMillis"],
  ] as const;
  for (const [timeoutMs, when] of limits) {
    const pool = new pg.Pool({ connectionString: server.url, max: 1 });
    const busy = await pool.connect();
    pool.options.connectionTimeoutMillis = timeoutMs;
    const { message } = await assertRejects(
      () => acquireLock(postgres(pool), "k", { ttl: timeoutMs ? 10 : 0.2 }),
      LockBackendError,
    );
    busy.release();
    await pool.end();
    assertEquals(
      message,
      `Cannot acquire "k": the pool had no free connection ${when}: raise ` +
        "its max, or give locks a pool of their own",
    );
  }
}, { allowTimers: "the attempt is cleaned up again later" });

test(
  "an unresponsive server is not blamed on the pool of pg that it fills",
  async () => {
    for (const isConnected of [true, false]) {
      await using wire = await startProxy(server.port);
      const connectionString = `postgres://lock@127.0.0.1:${wire.port}/lock`;
      const pool = new pg.Pool({ connectionString, max: 1 });
      const on = postgres(pool.on("error", () => {}));
      if (isConnected) await inspectLock(on, "k");
      wire.delayReplies(60_000);
      await Promise.all(["a", "b"].map((key) =>
        assertRejects(
          () => acquireLock(on, key, { ttl: 1 }),
          LockBackendError,
          "no answer from the server",
        )
      ));
      assert(pool.waitingCount > 0);
      const ended = pool.end();
      wire.cut();
      await ended;
    }
  },
  { allowTimers: "the attempts are cleaned up again later" },
);

test(
  "a timeout of postgres.js names its pool as a possible cause",
  async () => {
    const sql = connect(server.url, { max: 1 });
    await sql.begin(() =>
      assertRejects(
        () => acquireLock(postgres(sql), "k", { ttl: 0.2 }),
        LockBackendError,
        "in 200 ms, or the pool has no free connection",
      )
    ).finally(() => sql.end());
  },
  { allowTimers: "the attempt is cleaned up again later" },
);

test("a pool that is closed while a call waits for a connection is named", async () => {
  const app = await pgKind.open(urlOf("lock", await newDatabase("closed")));
  const { client } = app;
  // `pg` never settles that.
  Object.assign(client, { connect: () => void app.close() });
  await assertRejects(
    () => acquireLock(postgres(client), "k", { ttl: 0.2 }),
    LockBackendError,
    "the client is closed",
  );
});

for (const [i, { name, open }] of [pgKind, postgresJs4].entries()) {
  test(
    `${name}: a waiter polls, and says why, if it may not listen again`,
    async () => {
      const database = await newDatabase(`crowded${i}`);
      await using other = await pgKind.open(urlOf("postgres", database));
      await using app = await open(urlOf("lock", database));
      const reasons: string[] = [];
      const on = postgres(app.client, {
        onEvent: (event) =>
          event.type === "push-failed" && reasons.push(String(event.error)),
      });
      await withLock(on, "install", () => {});
      const holder = await acquireLock(postgres(other.client), "k");
      const waiting = acquireLock(on, "k", { waitMs: 40_000 });
      await until(
        "it waits",
        async () =>
          (await inspectLock(postgres(other.client), "k")).waiting === 1,
      );
      await root.query(`ALTER DATABASE ${database} CONNECTION LIMIT 1`);
      await root.query(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity " +
          `WHERE datname = '${database}' AND query ~* 'listen '`,
      );
      // Version 4 keeps the refusal to itself while it tries again.
      const why = open === postgresJs4.open
        ? "The connection is lost"
        : "too many connections";
      await until(
        "it is reported",
        () => reasons.some((reason) => reason.includes(why)),
      );
      await holder.release();
      assert(await (await waiting).release());
    },
    { allowTimers: "who waited listens on for a second" },
  );
}

test("a standby is reported as a replica, also where transactions are serializable", async () => {
  await lockAndRelease(root);
  await using standby = await startPostgres({
    standbyOf: server,
    settings: { default_transaction_isolation: "serializable" },
  });
  await using db = await pgKind.open(standby.url.replace("lock@", "postgres@"));
  await assertRejects(() => lockAndRelease(db), LockBackendError, "a replica");

  // What it says of a lock may be behind, and it can't keep others from one.
  await withLock(postgres(root.client), "k", (lock) =>
    assertRejects(
      () =>
        db.transaction(async (tx, query) => {
          await query("SET TRANSACTION ISOLATION LEVEL READ COMMITTED");
          await guard(tx, lock);
        }),
      Error,
      "needs the primary",
    ));
});

for (const state of ["open", "failed"]) {
  test(`no lock is granted in a transaction that was left ${state} in the pool`, async () => {
    const url = urlOf("lock", await newDatabase(`left_${state}`));
    await using other = await pgKind.open(url);
    await lockAndRelease(other);
    const pool = new pg.Pool({ connectionString: url, max: 1 });
    try {
      const careless = await pool.connect();
      await careless.query("BEGIN");
      if (state === "failed") {
        await careless.query("SELECT 1/0").catch(() => {});
      }
      careless.release();
      const on = postgres(pool);
      await acquireLock(on, "job");
      await pool.query("ROLLBACK");
      await assertRejects(
        () => acquireLock(postgres(other.client), "job"),
        LockNotAcquiredError,
      );
      await releaseAll(on);
    } finally {
      await pool.end();
    }
    await timersEnd();
  });
}

test("a migration that runs SETUP again holds up no lock", async () => {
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

test("a key that the encoding lacks fails its own call only", async () => {
  await root.query(`CREATE DATABASE latin OWNER lock ENCODING 'LATIN1'
    LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0`);
  await using app = await pgKind.open(urlOf("lock", "latin"));
  const { queue } = postgres(app.client);
  const keysOfErrors = async () => {
    const requests = ["a", "李", "b"].map((key) => ({
      ...claimOf(key),
      fencing: false,
    }));
    const answers = await queue!.enqueue(requests);
    return answers.map((it) => it instanceof LockBackendError && it.key);
  };
  assertEquals(await keysOfErrors(), [false, "李", false]);
  await app.close();
  assertEquals(await keysOfErrors(), ["a", "李", "b"]);
});

test("a result of any text can be inspected in SQL_ASCII", async () => {
  await root.query(`CREATE DATABASE bytes OWNER lock ENCODING 'SQL_ASCII'
    LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0`);
  await using app = await pgKind.open(urlOf("lock", "bytes"));
  const on = postgres(app.client);
  for (const key of ["a", "ab"]) {
    await once(on, key, () => key + "ü".repeat(60), { keep: 600 });
    assert((await inspectLock(on, key)).resultMs! > 0);
  }
  await releaseAll(on);
});

test("a connection of pg that breaks as it is handed over ends no process", async () => {
  const url = urlOf("lock", await newDatabase("handed"));
  const pool = new pg.Pool({ connectionString: url, max: 1 });
  try {
    const client = await pool.connect();
    const calling = adapterOf(pool).call("SELECT $1::text", "").catch(() => {});
    client.release();
    // The pool hands it over at once, as after an answer with the server's last words behind it.
    assertEquals(client.listenerCount("error"), 1);
    await calling;
  } finally {
    await pool.end();
  }
});

test("a database that is not in UTF-8 keeps any result, and names what a key lacks", async () => {
  await root.query(
    "CREATE DATABASE western OWNER lock ENCODING LATIN1 LOCALE 'C' TEMPLATE template0",
  );
  await using app = await pgKind.open(urlOf("lock", "western"));
  const on = postgres(app.client);
  const result = { "€": "ü \\€ 🔒" };
  assertEquals(await once(on, "k", () => result, { keep: 60 }), result);
  assertEquals(
    await once<unknown>(on, "k", () => "again", { keep: 60 }),
    result,
  );
  await assertRejects(() => acquireLock(on, "€"), LockBackendError, "encoding");
  await releaseAll(on);
});

for (
  const [name, text] of [["first", "dreamer_lock"], ["setup", "CREATE SCHEMA"]]
) {
  test(
    `a call with waitMs goes on if pg is cut off in its ${name} statement`,
    async () => {
      await using wire = await startProxy(server.port);
      const database = await newDatabase(`cut_${name}`);
      await using app = await pgKind.open(
        `postgres://lock@127.0.0.1:${wire.port}/${database}`,
      );
      let matches = 0;
      wire.hangUpOn(([bytes]) => bytes.includes(text) && matches++ === 0);
      const on = postgres(app.client);
      assertEquals(
        await withLock(on, "k", () => matches > 1, { waitMs: 30_000 }),
        true,
      );
      await releaseAll(on);
    },
    { allowTimers: "the first attempt is cleaned up again later" },
  );
}
