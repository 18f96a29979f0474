/** `examples/outbox.ts` delivers every row, although its leader is killed or stopped. */
import { assert, assertEquals } from "@std/assert";

import { pgKind } from "../../support/postgres/clients.ts";
import { startSmallPostgres } from "../../support/postgres/server.ts";
import type { Script } from "../../support/processes/process.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { printed, startExample, whoPrints } from "./programs.ts";

const ROWS = 60;

const deliveredBy = ({ stderr }: Script) =>
  [...stderr.matchAll(/^delivered (\d+)/gm)].map(([, id]) => Number(id));

test("no row is lost if the leader is killed in the middle of a batch, and a shutdown repeats none", async () => {
  await using server = await startSmallPostgres();
  await using db = await pgKind.open(server.url);
  await using closing = new AsyncDisposableStack();
  const all = [1, 2, 3].map(() =>
    closing.use(startExample("outbox.ts", { DATABASE_URL: server.url }))
  );
  const count = async (from: string) =>
    (await db.query(`SELECT FROM ${from}`).catch(() => [])).length;
  await until(
    "two processes stand by",
    async () => await count("dreamer_lock.queue") === 2,
  );
  await until(
    "the table exists",
    () => count("pg_tables WHERE tablename = 'outbox'"),
  );
  const add = () =>
    db.query(
      `INSERT INTO outbox (message) SELECT n::text FROM generate_series(1, ${ROWS}) n`,
    );
  const untilEmpty = () =>
    until("the outbox is empty", async () => await count("outbox") === 0);

  await add();
  const killed = await whoPrints(all, "delivered 13:");
  killed.kill();
  const others = all.filter((program) => program !== killed);
  await untilEmpty();

  await add();
  const stopped = await whoPrints(others, `delivered ${ROWS + 13}:`);
  stopped.kill("SIGTERM");
  assertEquals((await stopped.exited).code, 0, stopped.stderr);
  await untilEmpty();
  const last = others.find((program) => program !== stopped)!;
  last.kill("SIGINT");
  assertEquals((await last.exited).code, 0, last.stderr);

  const afterKill = [stopped, last].flatMap(deliveredBy);
  assertEquals(afterKill, [...new Set(afterKill)].sort((a, b) => a - b));
  const ids = Array.from({ length: 2 * ROWS }, (_, index) => index + 1);
  assertEquals([...new Set([...deliveredBy(killed), ...afterKill])], ids);
  assert(!/Error/.test(printed(all)), printed(all));
});

test("a row that fails neither repeats earlier rows nor lets later ones pass", async () => {
  await using server = await startSmallPostgres();
  await using db = await pgKind.open(server.url);
  await db.query(
    "CREATE TABLE outbox (id bigserial PRIMARY KEY, message text)",
  );
  await db.query(
    "INSERT INTO outbox (message) VALUES ('a'), ('b'), ('invalid'), ('d')",
  );
  await using program = startExample(
    "../tests/support/programs/rejecting_receiver.ts",
    { DATABASE_URL: server.url },
  );
  await until(
    "the row has failed three times",
    () => program.stderr.split(/^error: The receiver says no/im).length > 3,
  );
  assertEquals(deliveredBy(program), [1, 2]);
  await db.query("UPDATE outbox SET message = 'c' WHERE id = 3");
  await whoPrints([program], "delivered 4:");
  assertEquals(deliveredBy(program), [1, 2, 3, 4]);
});

test("the outbox can start while PostgreSQL is down", async () => {
  await using server = await startSmallPostgres();
  await server.kill();
  await using program = startExample("outbox.ts", { DATABASE_URL: server.url });
  await whoPrints([program], "Cannot acquire");
  program.kill("SIGTERM");
  assertEquals((await program.exited).code, 0, program.stderr);
});
