/** Locks through a PostgreSQL pool that is exhausted or closed, or whose connections break. */
import { assert, assertEquals, assertFalse, assertRejects } from "@std/assert";
import pg from "pg";
import connect from "postgres";

import {
  acquireLock,
  type Backend,
  inspectLock,
  LockBackendError,
  LockNotAcquiredError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { createAdapterOrThrow } from "../../../../src/backends/postgres/clients/detect.ts";
import type { SqlFunction } from "../../../../src/backends/postgres/clients/sql_function.ts";
import { untilNotifiable } from "../../../support/notifiable.ts";
import {
  pgKind,
  postgresJs,
  postgresJs4,
} from "../../../support/postgres/clients.ts";
import { postgresVersion } from "../../../support/postgres/server.ts";
import { startProxy } from "../../../support/network/proxy.ts";
import { stall } from "../../../support/time/stall.ts";
import { test, timersEnd, timersLeft } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { lockAndRelease, useDatabases } from "./databases.ts";

const { newDatabase, root, server, urlOf } = useDatabases();

const IDLE_TIMEOUT =
  "a lock is acquired after idle_session_timeout has closed the connections";

if (parseInt(postgresVersion()) < 14) {
  test.inapplicable(
    IDLE_TIMEOUT,
    "PostgreSQL has that setting since version 14",
  );
} else {
  test(IDLE_TIMEOUT, async () => {
    const name = await newDatabase("idle");
    await using db = await pgKind.open(
      urlOf("lock", name, "-c idle_session_timeout=50"),
    );
    assertEquals(await lockAndRelease(db), "done");
    await new Promise(setImmediate);
    // While the process is blocked, the pool can't notice that its connections were closed.
    stall(300);
    assertEquals(await lockAndRelease(db), "done");
  });
}

test("a lock is acquired after an administrator has closed the idle connections", async () => {
  const name = await newDatabase("terminated");
  await using db = await pgKind.open(urlOf("lock", name));
  assertEquals(await lockAndRelease(db), "done");
  const ending = root().query(`SELECT pg_terminate_backend(pid)
    FROM pg_stat_activity, pg_sleep(0.05) WHERE datname = '${name}'`);
  await new Promise(setImmediate);
  stall(300);
  assertEquals(await lockAndRelease(db), "done");
  await ending;
});

test("a release on a dead connection does not keep others from the lock", async () => {
  await using wire = await startProxy(server().port);
  const url = urlOf("lock", await newDatabase("several"));
  const app = await pgKind.open(
    url.replace(`${server().port}`, `${wire.port}`),
  );
  const on = postgres(app.client);
  // Install the schema first, because that can take longer than the short lease.
  await inspectLock(on, "k");
  const lock = await acquireLock(on, "k", { ttl: 1 });
  wire.freeze();
  assertEquals(await lock.release(), false, "it has expired");
  assertEquals(await withLock(on, "k", () => "done"), "done");
  wire.cut();
  await app.close();
});

test("a call that is cancelled while its pool connects leaves no lock, even if the pool is closed next", async () => {
  await using wire = await startProxy(server().port);
  wire.delayReplies(50);
  const url = urlOf("lock", await newDatabase("ended"));
  await using there = await pgKind.open(url);
  assertEquals(await lockAndRelease(there), "done");
  for (const keys of ["k", ["k", "l"]]) {
    const app = await pgKind.open(
      url.replace(`${server().port}`, `${wire.port}`),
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

for (const [i, { name, open }] of [postgresJs, postgresJs4].entries()) {
  test(`${name}: locks work if the application has wrapped unsafe()`, async () => {
    await using app = await open(
      urlOf("lock", await newDatabase(`wrapped_${i}`)),
    );
    const sql = app.client as SqlFunction;
    const unsafe: SqlFunction["unsafe"] = async (text, values) =>
      await sql.unsafe(text, values);
    const on = postgres({ ...sql, unsafe });
    assertEquals(await withLock(on, "k", () => "done"), "done");
    await releaseAll(on);
  });
}

for (const [i, { name, open }] of [pgKind, postgresJs4].entries()) {
  test(`${name}: an attempt reaches the server without waiting for a reply`, async () => {
    await using wire = await startProxy(server().port);
    const url = urlOf("lock", await newDatabase(`one_trip_${i}`));
    await using there = await pgKind.open(url);
    await using app = await open(
      url.replace(`${server().port}`, `${wire.port}`),
    );
    const [on, watcher] = [postgres(app.client), postgres(there.client)];
    // Open a connection, and install the schema.
    await inspectLock(on, "k");
    const deliver = wire.keepBack("");
    const acquiring = acquireLock(on, "k");
    const isHeld = async () => (await inspectLock(watcher, "k")).held;
    await until("the server has granted the lock", isHeld).finally(deliver);
    assert(await (await acquiring).release());
    await releaseAll(on);
  });
}

test("releaseAll() leaves no timer for the last release", async () => {
  await using db = await pgKind.open(urlOf("lock", "lock"));
  const on = postgres(db.client);
  await timersEnd();
  await withLock(on, "k", () => {});
  const isWaiting = timersLeft() > 0;
  await releaseAll(on);
  assertEquals([isWaiting, timersLeft()], [true, 0]);
});

test("calls with waitMs continue if an idle connection breaks", async () => {
  const name = await newDatabase("idle_cut");
  await using wire = await startProxy(server().port);
  const options = { waitMs: 20_000 };
  const calls = [
    (on: Backend) => withLock(on, "cut-1", () => "done", options),
    (on: Backend) => withLock(on, ["cut-2", "cut-3"], () => "done", options),
    (on: Backend) => once(on, "cut-4", () => "done", { keep: 0, ...options }),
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

test("a loss blames an exhausted pg pool, and not the server", async () => {
  const pool = new pg.Pool({ connectionString: server().url, max: 1 });
  const on = postgres(pool);
  await inspectLock(on, "starved:pg");
  const block = async ({ signal }: { signal: AbortSignal }) => {
    const busy = await pool.connect();
    await until("the lock is lost", () => signal.aborted);
    busy.release();
  };
  await assertRejects(
    () => withLock(on, "starved:pg", block, { ttl: 1 }),
    Error,
    "the pool had no free connection before the lease expired",
  ).finally(() => pool.end());
}, { allowTimers: "the lock is cleaned up again later" });

test("a loss names the pool of postgres.js as a possible cause", async () => {
  const sql = connect(server().url, { max: 1, onnotice() {} });
  const on = postgres(sql);
  await inspectLock(on, "starved");
  const block = ({ signal }: { signal: AbortSignal }) =>
    sql.begin(() => until("the lock is lost", () => signal.aborted));
  await assertRejects(
    () => withLock(on, "starved", block, { ttl: 1 }),
    Error,
    "before the lease expired, or the pool has no free connection",
  ).finally(() => sql.end());
}, { allowTimers: "the lock is cleaned up again later" });

test("a timeout blames an exhausted pg pool, and not the server", async () => {
  const limits = [
    [0, "within 200 ms"],
    [20, "within its connectionTimeoutMillis"],
  ] as const;
  for (const [timeoutMs, when] of limits) {
    const pool = new pg.Pool({ connectionString: server().url, max: 1 });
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
  "a timeout blames an unresponsive server, and not the pg pool that its statements fill",
  async () => {
    for (const isConnected of [true, false]) {
      await using wire = await startProxy(server().port);
      const connectionString = `postgres://lock@127.0.0.1:${wire.port}/lock`;
      const pool = new pg.Pool({ connectionString, max: 1 });
      const on = postgres(pool.on("error", () => {}));
      if (isConnected) await inspectLock(on, "k");
      wire.delayReplies(60_000);
      await Promise.all(["a", "b"].map((key) =>
        assertRejects(
          () => acquireLock(on, key, { ttl: 1 }),
          LockBackendError,
          "the server did not reply",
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
    const sql = connect(server().url, { max: 1 });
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

test("a call that waits for a connection reports that its pool was closed", async () => {
  const app = await pgKind.open(urlOf("lock", await newDatabase("closed")));
  const { client } = app;
  // `pg` never settles a request for a connection once its pool is closed.
  Object.assign(client, { connect: () => void app.close() });
  await assertRejects(
    () => acquireLock(postgres(client), "k", { ttl: 0.2 }),
    LockBackendError,
    "the client is closed",
  );
});

for (const [i, { name, open }] of [pgKind, postgresJs4].entries()) {
  test(
    `${name}: a waiter polls and reports the reason if the server refuses a new LISTEN`,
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
      const listeners = "FROM pg_stat_activity " +
        `WHERE datname = '${database}' AND query ~* 'listen '`;
      await untilNotifiable({ on: postgres(other.client) }, "k");
      await root().query(`ALTER DATABASE ${database} CONNECTION LIMIT 1`);
      await root().query(`SELECT pg_terminate_backend(pid) ${listeners}`);
      // postgres.js 4 retries without reporting the refusal.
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
      await releaseAll(on, { force: true });
    } finally {
      await pool.end();
    }
    await timersEnd();
  });
}

test("a pg connection that breaks while the pool hands it over doesn't crash the process", async () => {
  const url = urlOf("lock", await newDatabase("handed"));
  const pool = new pg.Pool({ connectionString: url, max: 1 });
  try {
    const client = await pool.connect();
    const calling = createAdapterOrThrow(pool).call("SELECT $1::text", "")
      .catch(() => {});
    client.release();
    // The pool hands the connection over immediately, as it does if a fatal error follows a reply.
    assertEquals(client.listenerCount("error"), 1);
    await calling;
  } finally {
    await pool.end();
  }
});

for (
  const [name, text] of [["first", "dreamer_lock"], ["setup", "CREATE SCHEMA"]]
) {
  test(
    `a call with waitMs continues if pg is cut off in its ${name} statement`,
    async () => {
      await using wire = await startProxy(server().port);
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
