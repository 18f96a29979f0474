/** Locks work with unusual settings of a database or client, or the error names the setting. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import pg from "pg";
import connect from "postgres";

import {
  acquireLock,
  inspectLock,
  LockBackendError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { guard, postgres } from "@dreamer/utils/lock/postgres";
import { claimOf } from "../../../support/redis/direct.ts";
import { pgKind } from "../../../support/postgres/clients.ts";
import {
  postgresVersion,
  startPostgres,
} from "../../../support/postgres/server.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { lockAndRelease, useDatabases } from "./databases.ts";

const { newDatabase, root, server, urlOf } = useDatabases();

test("a pool gives its label to all of its locks", async () => {
  const app = await pgKind.open(urlOf("lock", await newDatabase("labels")));
  const on = postgres(app.client, { label: "web-3" });
  const { label, id } = await withLock(on, "k", () => inspectLock(on, "k"));
  assertEquals([label, typeof id], ["web-3", "string"]);
  await app.close();
});

test("locks work in a database that publishes all of its tables", async () => {
  const name = await newDatabase("published");
  await using owner = await pgKind.open(urlOf("postgres", name));
  await owner.query("CREATE PUBLICATION everything FOR ALL TABLES");
  await using db = await pgKind.open(urlOf("lock", name));
  for (let i = 0; i < 2; i++) assertEquals(await lockAndRelease(db), "done");
  const left = "SELECT FROM dreamer_lock.locks WHERE holders <> '{}'";
  assertEquals(await db.query(left), []);
});

const ESCAPES = "locks work where a backslash in a literal is an escape";

if (parseInt(postgresVersion()) >= 19) {
  test.inapplicable(ESCAPES, "PostgreSQL 19 has removed that setting");
} else {
  test(ESCAPES, async () => {
    const legacy = "-c standard_conforming_strings=off";
    const url = urlOf("lock", await newDatabase("legacy"), legacy);
    await using db = await pgKind.open(url);
    const options = { permits: 2, waitMs: 5_000 };
    const acquire = () => acquireLock(postgres(db.client), "a\\b", options);
    const [first, second] = [await acquire(), await acquire()];
    const waiting = acquire();
    await until(
      "the third waits",
      async () =>
        (await inspectLock(postgres(db.client), "a\\b")).waiting === 1,
    );
    assert(await first.release());
    for (const lock of [second, await waiting]) assert(await lock.release());
  });
}

test("locks work through a client that renames columns", async () => {
  // Under a stricter isolation level, the library sends its statements in another way.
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

const SHUT = [
  ["CONNECTION LIMIT 0", "the server has too many connections"],
  ["ALLOW_CONNECTIONS false", "the database is not accepting connections"],
];

for (const [i, [setting, reason]] of SHUT.entries()) {
  test(`with ${setting}, the error names the cause, and a call with waitMs waits`, async () => {
    const name = await newDatabase(`shut${i}`);
    await root().query(`ALTER DATABASE ${name} ${setting}`);
    await using db = await pgKind.open(urlOf("lock", name));
    const on = postgres(db.client);
    const waiting = withLock(on, "other", () => "done", { waitMs: 30_000 })
      .catch((error) => error);
    const { message } = await assertRejects(
      () => lockAndRelease(db),
      LockBackendError,
    );
    await root().query(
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
  test(`the error says that the database is ${name}`, async () => {
    const connectionString = urlOf("lock", await newDatabase(name));
    // Each connection is closed after one statement.
    const pool = new pg.Pool({ connectionString, maxUses: 1 });
    const [on, options] = [postgres(pool), { waitMs: Infinity }];
    try {
      await inspectLock(on, "k");
      await root().query(away);
      const acquire = () => acquireLock(on, "k", options);
      await assertRejects(acquire, LockBackendError, reason);
      await root().query(back);
      assert(await (await acquire()).release());
    } finally {
      await releaseAll(on);
      await pool.end();
    }
  });
}

test(
  "locks work under serializable isolation, and a read-only session gets a clear error",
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
    // It also fails if the lock is taken, or if it only checks a free key.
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
  { allowTimers: "a subscription outlives its last waiter by a second" },
);

test("a standby is reported as a replica, also under serializable isolation", async () => {
  await lockAndRelease(root());
  await using standby = await startPostgres({
    standbyOf: server(),
    settings: { default_transaction_isolation: "serializable" },
  });
  await using db = await pgKind.open(standby.url.replace("lock@", "postgres@"));
  await assertRejects(() => lockAndRelease(db), LockBackendError, "a replica");

  // guard() fails too, because a standby's data may be old, and it can't keep a lock taken.
  await withLock(postgres(root().client), "k", (lock) =>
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

test("a key that the database can't encode fails only its own call", async () => {
  await root().query(`CREATE DATABASE latin OWNER lock ENCODING 'LATIN1'
    LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0`);
  await using app = await pgKind.open(urlOf("lock", "latin"));
  const { queue } = postgres(app.client);
  const keysOfErrors = async () => {
    const requests = ["a", "李", "b"].map((key) => ({
      ...claimOf(key),
      fencing: false,
    }));
    const replies = await queue!.enqueue(requests);
    return replies.map((it) => it instanceof LockBackendError && it.key);
  };
  assertEquals(await keysOfErrors(), [false, "李", false]);
  await app.close();
  assertEquals(await keysOfErrors(), ["a", "李", "b"]);
});

test("a result of any text can be inspected in SQL_ASCII", async () => {
  await root().query(`CREATE DATABASE bytes OWNER lock ENCODING 'SQL_ASCII'
    LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0`);
  await using app = await pgKind.open(urlOf("lock", "bytes"));
  const on = postgres(app.client);
  for (const key of ["a", "ab"]) {
    await once(on, key, () => key + "ü".repeat(60), { keep: 600 });
    assert((await inspectLock(on, key)).resultMs! > 0);
  }
  await releaseAll(on);
});

test("a database that is not in UTF-8 stores any result, and explains why it can't store a key", async () => {
  await root().query(
    "CREATE DATABASE western OWNER lock ENCODING LATIN1 TEMPLATE template0",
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
