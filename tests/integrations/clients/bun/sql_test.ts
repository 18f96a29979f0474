/** Locks through `Bun.sql`, which no other runtime has. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  LockBackendError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import {
  guard,
  postgres,
  type PostgresClient,
} from "@dreamer/utils/lock/postgres";
import { definedIn } from "../../../project/examples/page_code.ts";
import { untilNotifiable } from "../../../support/notifiable.ts";
import { pgKind } from "../../../support/postgres/clients.ts";
import { startPostgres } from "../../../support/postgres/server.ts";
import { test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

type Sql = PostgresClient & { close(): Promise<void> };
const { Bun } = globalThis as { Bun?: { SQL: new (url: string) => Sql } };

/** Runs `fn` while a call through `Bun.sql` waits for a lock that another client holds. */
async function whileWaiting(
  fn: (it: {
    sql: Sql;
    waiting: Promise<unknown>;
    release(): Promise<unknown>;
    restart(): Promise<void>;
    listeners(): Promise<number>;
  }) => Promise<void>,
): Promise<void> {
  await using server = await startPostgres();
  {
    await using db = await pgKind.open(server.url);
    const lock = await acquireLock(postgres(db.client), "k", { ttl: 600 });
    const sql = new Bun!.SQL(server.url);
    const options = { waitMs: 30_000 };
    const waiting = withLock(postgres(sql), "k", () => "done", options);
    const count = async (from: string) =>
      (await db.query(`SELECT FROM ${from}`)).length;
    await untilNotifiable({ on: postgres(db.client) }, "k");
    await fn({
      sql,
      waiting,
      restart: server.restart,
      release: () => lock.release(),
      listeners: () => count("pg_stat_activity WHERE query ILIKE 'listen%'"),
    }).finally(() => sql.close());
  }
  await timersEnd();
}

for (const name of Bun ? ["Bun.sql"] : []) {
  test(`${name}: the subscription ends after the last waiter is served`, () =>
    whileWaiting(async ({ waiting, release, listeners }) => {
      assertEquals(await listeners(), 1);
      await release();
      assertEquals(await waiting, "done");
      await until(
        "no client is subscribed",
        async () => await listeners() === 0,
        10_000,
      );
    }));

  test(`${name}: a waiter fails when its client is closed`, () =>
    whileWaiting(async ({ sql, waiting }) => {
      await sql.close();
      await assertRejects(() => waiting, LockBackendError, "client is closed");
    }));

  test(`${name}: a server restart is not mistaken for a closed client`, () =>
    whileWaiting(async ({ waiting, release, restart }) => {
      await restart();
      await release().catch(() => {});
      assertEquals(await waiting, "done");
    }));
}

test("the example of docs/postgres.md commits a guarded transaction", async () => {
  await using server = await startPostgres();
  await using db = await pgKind.open(server.url);
  await db.query("CREATE TABLE report (written timestamptz)");
  const scope = { guard, postgres, releaseAll, withLock };
  const main = await definedIn<(url: string) => Promise<void>>(
    "postgres.md",
    "main",
    scope,
  );
  await main(server.url);
  assertEquals((await db.query("SELECT FROM report")).length, 1);
});
