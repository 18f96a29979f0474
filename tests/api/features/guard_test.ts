/** What `guard()` accepts as a transaction, and its errors. `tests/api/promises` has its guarantee. */
import {
  assertEquals,
  assertFalse,
  assertRejects,
  assertStrictEquals,
  assertStringIncludes,
} from "@std/assert";
import { Buffer } from "node:buffer";
import { inspect } from "node:util";
import pg from "pg";

import {
  acquireLock,
  type DistributedLock,
  LockLostError,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import {
  guard,
  postgres,
  type Transaction,
} from "@dreamer/utils/lock/postgres";
import {
  type OpenPostgres,
  pgKind,
  postgresJs,
} from "../../support/postgres/clients.ts";
import { startRedis } from "../../support/redis/server.ts";
import { usePostgres } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

let admin: OpenPostgres;
const server = usePostgres({
  hasOneDatabase: true,
  async setUp() {
    admin = await pgKind.open(server.url);
  },
  tearDown: () => admin.close(),
});

test("guard() makes Pgpool-II use the primary", async () => {
  await using here = await pgKind.open(server.url);
  const last =
    "SELECT query FROM pg_stat_activity WHERE state = 'idle in transaction'";
  await withLock(
    postgres(here.client),
    "guard:balanced",
    (lock) =>
      here.transaction(async (tx) => {
        await guard(tx, lock);
        const [{ query }] = await admin.query(last);
        assertEquals(
          String(query).split("(")[0],
          "/*NO LOAD BALANCE*/SELECT dreamer_lock.guard",
        );
      }),
  );
});

test("guard() says what is wrong, and what to do", async () => {
  const lock = await acquireLock(postgres(admin.client), "k", { ttl: 60 });
  const elsewhere = await acquireLock(memory(), "k", { ttl: 60 });
  await using redisServer = await startRedis();
  await using onRedis = await acquireLock(
    (args: string[]) => redisServer.command(...args),
    "k",
  );
  const sql = (text: string) => admin.query(text);
  const start = 'Cannot guard a transaction with the lock "k": ';
  const none = "guard() needs an open transaction, but got a pool or an " +
    "idle connection. Begin a transaction, and pass that";
  const other = (tx: unknown) => () => guard(tx as Transaction, lock);
  const wrong: [() => Promise<void>, string][] = [
    [other(admin.client), none],
    [other(sql), none],
    [other({ $connect() {} }), none],
    [other({ isTransaction: false }), none],
    [
      other({}),
      `${start}\`tx\` must be a transaction, or a function that sends a ` +
      "statement in one, got an object",
    ],
    [
      () => guard(sql, elsewhere),
      `${start}guard() needs a PostgreSQL lock, got one on memory; ` +
      "in tests, use postgres(new PGlite()) instead of memory()",
    ],
    [
      () => guard(sql, onRedis),
      `${start}guard() needs a PostgreSQL lock, got one on redis`,
    ],
    [
      () => guard(lock as Transaction, sql as unknown as DistributedLock),
      "Cannot guard a transaction: the second argument must be the held " +
      "lock, got a function",
    ],
  ];
  for (const [call, message] of wrong) {
    assertEquals((await assertRejects(call, TypeError)).message, message);
  }
  await Promise.all([lock.release(), elsewhere.release()]);
});

test("guard() refuses a function that builds a statement without sending it", async () => {
  await using lock = await acquireLock(postgres(admin.client), "built");
  const build = (sql: string) => ({ sql });
  // This imitates the function that neon() returns, whose unsafe() only builds a fragment.
  const neon = Object.assign(() => {}, { unsafe: build });
  const buildAsync = (sql: string) => Promise.resolve(build(sql));
  for (const tx of [neon, build, buildAsync]) {
    await assertRejects(
      () => guard(tx, lock),
      TypeError,
      "`tx` must be a transaction, or a function that sends a statement in one",
    );
  }
});

test("guard() accepts a function that resolves with rows, their number or nothing", async () => {
  await using lock = await acquireLock(postgres(admin.client), "function");
  const shapes: ((result: pg.QueryResult) => unknown)[] = [
    (result) => result,
    ({ rows }) => rows,
    ({ rowCount }) => ({ rowCount }),
    () => {},
  ];
  for (const shape of shapes) {
    await admin.transaction(async (tx, query) => {
      await guard((sql) => (tx as pg.Client).query(sql).then(shape), lock);
      const bound = "SELECT FROM pg_locks " +
        "WHERE locktype = 'advisory' AND pid = pg_backend_pid()";
      assertEquals((await query(bound)).length, 1);
    });
  }
});

test("guard() refuses a function or client that prepares each statement outside a transaction", async () => {
  await using lock = await acquireLock(postgres(admin.client), "prepared");
  // Neon does this over HTTP. To the server, a single statement then looks like a transaction.
  const query = (text: string) =>
    (admin.client as pg.Pool).query({ text, queryMode: "extended" } as never);
  for (const tx of [query, { query }, { query, totalCount: 0 }]) {
    await assertRejects(
      () => guard(tx, lock),
      TypeError,
      "needs an open transaction",
    );
  }
});

test("guard() refuses a function that returns its errors outside a transaction", async () => {
  await using lock = await acquireLock(postgres(admin.client), "returned");
  // supabase-js does this, with a function in the database that executes a string.
  const rpc = (sql: string) =>
    admin.transaction((_, query) => query(sql))
      .then((data) => ({ data, error: null }), (error) => ({ error }));
  await assertRejects(
    () => guard(rpc, lock),
    TypeError,
    "needs an open transaction",
  );
});

test("guard() accepts a function whose result has a method named error", async () => {
  await using lock = await acquireLock(postgres(admin.client), "method");
  const wrap = (value: unknown) =>
    Object.assign(Object.create({ error() {} }), { value });
  await admin.transaction((_, query) =>
    guard((sql) => query(sql).then(wrap), lock)
  );
});

test("guard() accepts a transaction of @db/postgres, and recognizes its error for a lost lock", async () => {
  const on = postgres(admin.client);
  await using lock = await acquireLock(on, "fields");
  const guarded = () =>
    admin.transaction((_, query) => {
      const queryArray = (sql: string) =>
        query(sql).catch(({ code }) => {
          throw new Error("aborted", { cause: { fields: { code } } });
        });
      return guard({ queryArray }, lock);
    });
  await guarded();
  await on.forceRelease!("fields");
  await assertRejects(guarded, LockLostError);
});

test("guard() refuses an object that runs each statement in a transaction of its own", async () => {
  await using lock = await acquireLock(postgres(admin.client), "wrapped");
  // Extensions for row-level security do this, to set the tenant before each query.
  const send = (sql: string) => admin.transaction((_, query) => query(sql));
  const clients = {
    Prisma: { $queryRawUnsafe: send },
    Knex: { raw: send, isTransaction: true, savepoint() {} },
    Kysely: { executeQuery: ({ sql }: { sql: string }) => send(sql) },
    Drizzle: { execute: send, rollback() {} },
    Sequelize: { sequelize: { query: send } },
    TypeORM: { query: send, connection: {} },
    "postgres.js": { unsafe: send },
    pg: { query: send, connection: {}, getTransactionStatus: () => "I" },
  };
  for (const [name, tx] of Object.entries(clients)) {
    const message = "needs an open transaction";
    await assertRejects(() => guard(tx, lock), TypeError, message, name);
  }
});

test("guard() sends one statement in a transaction of pg or postgres.js", async () => {
  await using lock = await acquireLock(postgres(admin.client), "direct");
  const last =
    "SELECT query FROM pg_stat_activity WHERE state = 'idle in transaction'";
  for (const kind of [pgKind, postgresJs]) {
    await using here = await kind.open(server.url);
    await here.transaction(async (tx) => {
      await guard(tx, lock);
      const [{ query }] = await admin.query(last);
      assertStringIncludes(String(query), "dreamer_lock.guard(", kind.name);
    });
  }
});

test("guard() distinguishes Drizzle's database object from its transaction", async () => {
  await using here = await pgKind.open(server.url);
  await using lock = await acquireLock(postgres(admin.client), "drizzle");
  // A real transaction hides the mistake from the server, as Neon's HTTP driver does.
  await here.transaction(async (_, execute) => {
    const db = { execute, selectDistinctOn() {} };
    await assertRejects(
      () => guard(db, lock),
      TypeError,
      "needs an open transaction",
    );
    await guard({ ...db, rollback() {} }, lock);
    // A database object on a single `pg` connection is accepted, because the user can send BEGIN.
    await guard({ ...db, $client: new pg.Client() }, lock);
  });
});

test("guard() removes the owner from the client's error", async () => {
  for (const label of [undefined, "it's web 3"]) {
    await using lock = await acquireLock(postgres(admin.client), "shown", {
      label,
    });
    const secret = lock.owner.slice(0, 32);
    const shapes = [secret, Buffer.from(secret).toString("hex")];
    for (const code of ["40001", "25P01", "LOCK4"]) {
      let thrown: unknown;
      // Knex, Drizzle and Prisma include the statement in their errors like this.
      const send = (sql: string) => {
        const more = { code, sql, meta: { code, queries: [sql] } };
        throw thrown = Object.assign(new Error(`${sql} - failed`), more);
      };
      const error = await assertRejects(() => guard(send, lock), Error);
      const text = inspect(error, { depth: Infinity });
      assertEquals(shapes.filter((shape) => text.includes(shape)), []);
      if (code === "40001") assertStrictEquals(error, thrown);
    }
  }
});

test("guard() removes the owner of each key from the client's error", async () => {
  await using lock = await acquireLock(postgres(admin.client), ["o:a", "o:b"]);
  // This gives each key its own owner, as waiting does.
  await lock.release();
  await lock.acquire();
  const send = (sql: string) => Promise.reject(new Error(sql));
  const error = await assertRejects(() => guard(send, lock));
  assertFalse(inspect(error).includes(lock.owner.slice(0, 32)));
});

test("guard() also hides the owner if the error is read-only", async () => {
  await using lock = await acquireLock(postgres(admin.client), "fixed");
  const kinds = [["40001", RangeError], ["LOCK4", LockLostError]] as const;
  for (const [code, kind] of kinds) {
    // postgres.js creates such errors with its `debug` option, and an ORM may wrap them.
    const failure = (sql: string) =>
      Object.defineProperties(new RangeError("the statement failed"), {
        code: { value: code },
        query: { value: sql, enumerable: true },
      });
    const wrapped = (sql: string) =>
      new RangeError("", { cause: failure(sql) });
    for (const make of [failure, wrapped]) {
      const send = (sql: string) => Promise.reject(make(sql));
      const error = await assertRejects<Error>(() => guard(send, lock), kind);
      const text = inspect(error, { depth: Infinity });
      assertFalse(text.includes(lock.owner.slice(0, 32)));
      if (kind === RangeError) {
        assertEquals(Object(error.cause ?? error).code, code);
      }
    }
  }
});

test("guard() finds the server's error code inside an error of Prisma", async () => {
  await using lock = await acquireLock(postgres(admin.client), "prisma");
  const cause = { code: "LOCK4" };
  for (const meta of [cause, { driverAdapterError: { cause } }]) {
    const error = Object.assign(new Error("Raw query"), {
      code: "P2010",
      meta,
    });
    const tx = { $queryRawUnsafe: () => Promise.reject(error) };
    await assertRejects(() => guard(tx, lock), LockLostError);
  }
});
