/** What the manual promises to the users of an ORM, tested with each real ORM. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  LockLostError,
  withLock,
} from "@dreamer/utils/lock";
import { guard, postgres } from "@dreamer/utils/lock/postgres";
import { expireOnPostgres } from "../../api/contracts/stores.ts";
import { type OpenPostgres, pgKind } from "../../support/postgres/clients.ts";
import { usePostgres } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { CREATE_TABLE, ORMS } from "./orms.ts";

let admin: OpenPostgres;
let here: Backend;
let there: Backend;
const server = usePostgres({
  async setUp() {
    admin = await pgKind.open(server.url);
    await admin.query(CREATE_TABLE);
    here = postgres(admin.client);
    there = postgres(admin.client);
  },
  tearDown: () => admin.close(),
});

async function isCommitted(key: string): Promise<boolean> {
  const rows = await admin.query(`SELECT FROM entry WHERE key = '${key}'`);
  return rows.length > 0;
}

/** Tries to acquire the lock as another process would, and releases it again. */
async function probe(key: string): Promise<"taken" | "free"> {
  await using lock = await acquireLock(there, key, { throwOnFail: false });
  return lock === null ? "taken" : "free";
}

for (const [name, open] of Object.entries(ORMS)) {
  test(`${name}: a transaction under a held lock commits`, async () => {
    await using orm = await open(server.url);
    const key = `${name}:held`;
    await withLock(here, key, (lock) =>
      orm.transaction(async (tx, insert) => {
        await guard(tx, lock);
        await insert({ key });
      }));
    assert(await isCommitted(key));
  });

  test(`${name}: a transaction under a lost lock writes nothing`, async () => {
    await using orm = await open(server.url);
    const key = `${name}:lost`;
    const lock = await acquireLock(here, key, { ttl: 60 });
    await expireOnPostgres(admin, key);
    await using _next = await acquireLock(there, key);
    const write = () =>
      orm.transaction(async (tx, insert) => {
        await insert({ key });
        await guard(tx, lock);
      });
    await assertRejects(write, LockLostError);
    assertFalse(await isCommitted(key));
  });

  test(`${name}: an expired lock passes on only after its guarded transaction has ended`, async () => {
    await using orm = await open(server.url);
    const key = `${name}:open`;
    const lock = await acquireLock(here, key, { ttl: 60 });
    await orm.transaction(async (tx, insert) => {
      await guard(tx, lock);
      await expireOnPostgres(admin, key);
      assertEquals(await probe(key), "taken");
      await insert({ key });
    });
    assertEquals(await probe(key), "free");
    assert(await isCommitted(key));
  });

  test(`${name}: guard() refuses the pool in place of a transaction`, async () => {
    await using orm = await open(server.url);
    await using lock = await acquireLock(here, `${name}:pool`);
    await assertRejects(
      () => guard(orm.db, lock),
      TypeError,
      "needs an open transaction",
    );
  });

  test(`${name}: the error for the ORM in place of a client says to pass its pool`, async () => {
    await using orm = await open(server.url);
    const client = orm.db as never;
    const advice =
      "an ORM can't hold locks, so pass its pg or postgres.js pool";
    await assertRejects(() => acquireLock(client, "k"), TypeError, advice);
    assertThrows(() => postgres(client), TypeError, advice);
  });
}

for (const name of ["Drizzle", "TypeORM"] as const) {
  test(`${name}: locks can share the ORM's pool`, async () => {
    await using orm = await ORMS[name](server.url);
    const key = `${name}:shared`;
    await withLock(postgres(orm.pool), key, async () => {
      assertEquals(await probe(key), "taken");
    });
    assertEquals(await probe(key), "free");
  });
}
