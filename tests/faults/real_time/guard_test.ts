/**
 * The cases of `guard()` that need real time or PGlite. To check a function that returns nothing,
 * `guard()` measures how long a `pg_sleep` takes.
 */
import { assertEquals, assertRejects } from "@std/assert";
import pg from "pg";

import {
  acquireLock,
  type DistributedLock,
  LockError,
  once,
} from "@dreamer/utils/lock";
import { guard, postgres } from "@dreamer/utils/lock/postgres";
import {
  type OpenPostgres,
  pgKind,
  pglite,
  postgresJs,
} from "../../support/postgres/clients.ts";
import { usePostgres } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

let admin: OpenPostgres;
const server = usePostgres({
  async setUp() {
    admin = await pgKind.open(server.url);
    await admin.query("CREATE TABLE entry (key text, text text)");
  },
  tearDown: () => admin.close(),
});

const textsOf = async (key: string, { query }: OpenPostgres = admin) =>
  (await query(`SELECT text FROM entry WHERE key = '${key}' ORDER BY text`))
    .map(({ text }) => text);

test(
  "PGlite: guard() accepts a transaction only while the lock is held",
  async () => {
    await using here = await pglite.open("");
    await here.query("CREATE TABLE entry (key text, text text)");
    const on = postgres(here.client);
    const insert = (lock: DistributedLock, text: string) =>
      here.transaction(async (tx, query) => {
        await query(`INSERT INTO entry VALUES ('k', '${text}')`);
        await guard(tx, lock);
      });
    const lock = await acquireLock(on, "k", { ttl: 60 });
    await insert(lock, "held");
    // PGlite's clock counts whole milliseconds, so a transaction often seems to start at the same
    // time as its statement.
    for (let i = 0; i < 30; i++) {
      await here.transaction((tx) => guard(tx, lock));
      await assertRejects(
        () => guard(here.query, lock),
        TypeError,
        "needs an open transaction",
      );
    }
    // The transaction of another request does not count.
    let outside: Promise<unknown> | undefined;
    await here.transaction(async (_, query) => {
      outside = assertRejects(
        () => guard(here.query, lock),
        TypeError,
        "needs an open transaction",
      );
      await query("SELECT");
    });
    await outside;
    await lock.release();
    await assertRejects(() => insert(lock, "released"), LockError, "released");
    assertEquals(await textsOf("k", here), ["held"]);
  },
  { timeoutMs: 120_000 },
);

for (const kind of [pgKind, postgresJs, pglite]) {
  test(`${kind.name}: guard() checks that a function without a result reaches the server`, async () => {
    await using here = await kind.open(server.url);
    await using lock = await acquireLock(postgres(here.client), "nothing");
    await here.transaction(async (_, query) => {
      const execute = (sql: string) => ({ then: () => query(sql) });
      const idle = [
        async () => {},
        (sql: string) => Promise.resolve(void execute(sql)),
        () => Promise.resolve(true),
      ];
      for (const tx of idle) {
        const rule = "`tx` must send the statement and return its result";
        await assertRejects(() => guard(tx, lock), TypeError, rule);
      }
      const sent: string[] = [];
      const sender = () => {
        const send = async (sql: string) => {
          sent.push(sql);
          await query(sql);
        };
        // Give each client's function its own name, because they all have the same source text.
        return Object.defineProperty(send, "name", { value: kind.name });
      };
      await guard(sender(), lock);
      await guard(sender(), lock);
      assertEquals(sent.filter((sql) => sql.includes("pg_sleep")).length, 1);
    });
  });
}

test("guard() needs no free connection for a function without a result", async () => {
  const pool = new pg.Pool({ connectionString: server.url, max: 1 });
  const lock = await acquireLock(postgres(pool), "full");
  const only = await pool.connect();
  try {
    await only.query("BEGIN");
    await guard(async (sql) => void await only.query(sql), lock);
    await assertRejects(() => guard(async () => {}, lock), TypeError);
    assertEquals((await only.query("COMMIT")).command, "COMMIT");
  } finally {
    only.release();
    await lock.release();
    await pool.end();
  }
});

test(
  "once() stores no result of a guarded run that exceeded maxHoldMs",
  async () => {
    await using here = await pgKind.open(server.url);
    const on = postgres(here.client);
    const options = { keep: 600, waitMs: 30_000 };
    await once(on, "guard:once", async (lock) => {
      await here.transaction((tx) => guard(tx, lock));
      await until("the signal is aborted", () => lock.signal.aborted);
      return "half of it";
    }, { ...options, maxHoldMs: 2_000 }).catch(() => {});
    assertEquals(await once(on, "guard:once", () => "all", options), "all");
  },
  STAYS_SUBSCRIBED,
);
