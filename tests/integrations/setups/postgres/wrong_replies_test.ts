/** A pooler or a cache can deliver the reply to another statement. The backend never believes it. */
import { assert, assertEquals, assertMatch, assertRejects } from "@std/assert";
import type pg from "pg";

import {
  acquireLock,
  type Backend,
  inspectLock,
  LockBackendError,
  once,
  releaseAll,
} from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { postgres } from "@dreamer/utils/lock/postgres";
import { PostgresBackend } from "../../../../src/backends/postgres/backend.ts";
import { createAdapterOrThrow } from "../../../../src/backends/postgres/clients/detect.ts";
import { generateOwner } from "../../../../src/core/common/owners.ts";
import {
  type OpenPostgres,
  pgKind,
  pollingKind,
  postgresJs,
  postgresJs4,
} from "../../../support/postgres/clients.ts";
import { test } from "../../../support/test.ts";
import { useDatabases } from "./databases.ts";

const { newDatabase, urlOf } = useDatabases();

/**
 * Returns a backend whose statements all run. But those that contain `word` get the reply to the
 * first of them. Its pool has only the members of `PgPool`.
 */
async function repeating({ client }: OpenPostgres, word: string) {
  // The statement that installs the schema contains every word.
  await inspectLock(postgres(client), "k");
  let first: unknown;
  const query = async (sql: string, values?: unknown[]) => {
    const reply = await (client as pg.Pool).query(sql, values);
    return sql.includes(word) ? first ??= reply : reply;
  };
  const connection = { query, on() {}, off() {}, release() {} };
  const connect = () => Promise.resolve(connection);
  const on = postgres({ query, connect, totalCount: 0 });
  await inspectLock(on, "k");
  return on;
}

async function assertWrongReply(call: () => Promise<unknown>) {
  const error = await assertRejects(call, LockBackendError, "max_pipeline: 1");
  assertEquals([error.reply, error.isTransient], [undefined, true]);
}

for (const level of ["read\\ committed", "serializable"]) {
  const open = async (name: string) => {
    const database = await newDatabase(`${name}_${level.slice(0, 4)}`);
    const option = `-c default_transaction_isolation=${level}`;
    return await pgKind.open(urlOf("lock", database, option));
  };
  const at = level.replace("\\", "");

  test(`${at}: another attempt's grant is refused, and a key that was granted is freed`, async () => {
    await using db = await open("grant");
    const other = postgres(db.client);
    const on = await repeating(db, "dreamer_lock.acquire");
    await acquireLock(other, "taken");
    await acquireLock(on, "first");
    await assertWrongReply(() => acquireLock(on, "taken"));
    await assertWrongReply(() => acquireLock(on, "free"));
    await releaseAll(on, { force: true });
    assert(await acquireLock(other, "free"));
    await releaseAll(other, { force: true });
  });

  test(`${at}: an earlier extension's reply doesn't confirm a later one`, async () => {
    await using db = await open("extension");
    const on = await repeating(db, "dreamer_lock.extend");
    const lock = await acquireLock(on, "k");
    await lock.extend();
    await assertWrongReply(() => lock.extend());
    await releaseAll(on, { force: true });
  });

  test(`${at}: once() never returns the result of another key`, async () => {
    await using db = await open("result");
    const run = (on: Backend, key: string) =>
      once(on, key, () => key, { keep: 60 });
    const other = postgres(db.client);
    await Promise.all([run(other, "ann"), run(other, "bob")]);
    const on = await repeating(db, "dreamer_lock.read_result");
    assertEquals(await run(on, "ann"), "ann");
    await assertWrongReply(() => run(on, "bob"));
    await Promise.all([
      releaseAll(on),
      releaseAll(other),
    ]);
  });
}

test(
  "another batch's reply grants nothing, and its keys are freed",
  async () => {
    await using db = await pgKind.open(
      urlOf("lock", await newDatabase("batch")),
    );
    const on = await repeating(db, "json_agg(result");
    const keys = (name: string) =>
      Array.from({ length: 20 }, (_, i) => `${name}${i}`);
    await Promise.all(keys("a").map((key) => acquireLock(on, key)));
    const calls = keys("b").map((key) => acquireLock(on, key));
    await Promise.allSettled(calls);
    await assertWrongReply(() => calls[19]);
    await on.waitForDiscards?.();
    assertEquals((await inspectLock(on, "b19")).held, false);
    await releaseAll(on, { force: true }).catch(() => {});
  },
  { allowTimers: "the releases get wrong replies too, and are repeated" },
);

test("checkSetup() reports that replies are mixed up", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("setup")));
  const { isSafe, findings } = await checkSetup(await repeating(db, "to_json"));
  assertEquals(isSafe, false);
  assertMatch(findings[0].message, /the reply belongs to another statement/);
});

const KINDS = [pgKind, postgresJs, postgresJs4, pollingKind];

for (const [i, { name, open }] of KINDS.entries()) {
  test(`${name}: a statement does nothing with the parameters of another function`, async () => {
    await using db = await open(urlOf("lock", await newDatabase(`name_${i}`)));
    const adapter = createAdapterOrThrow(db.client);
    // Behind a pooler, the name of a prepared statement can refer to another client's statement.
    const call = (sql: string, ...values: string[]) =>
      adapter.call(sql.replaceAll("inquire", "release"), ...values);
    const on = new PostgresBackend({ ...adapter, call });
    const claim = { key: "k", owner: generateOwner(), ttlMs: 60_000 };
    await on.tryAcquire(claim);
    await assertWrongReply(() => on.inquire(claim));
    assertEquals((await on.inspect("k")).owner, claim.owner);
  });
}
