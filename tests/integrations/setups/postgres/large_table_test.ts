/** Listings and the status page stay usable beside many stored results. */
import { assertEquals, assertMatch } from "@std/assert";

import { acquireLock, releaseAll } from "@dreamer/utils/lock";
import { lockPage } from "@dreamer/utils/lock/page";
import { postgres, SETUP } from "@dreamer/utils/lock/postgres";
import type { View } from "../../../../src/addons/page/view.ts";
import { claimOf } from "../../../support/redis/direct.ts";
import {
  type OpenPostgres,
  pgKind,
} from "../../../support/postgres/clients.ts";
import { addResults, rowsReadBy } from "../../../support/postgres/rows.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { useDatabases } from "./databases.ts";

const { newDatabase, urlOf } = useDatabases();

/** Holds three locks, of which only `lock:busy` has a waiter. */
async function holdLocks(db: OpenPostgres): Promise<AsyncDisposable> {
  const on = postgres(db.client);
  await acquireLock(on, ["lock:busy", "lock:calm", "lock:other"], { ttl: 600 });
  await on.queue!.enqueue([{ ...claimOf("lock:busy"), fencing: false }]);
  return {
    [Symbol.asyncDispose]: async () =>
      void await releaseAll(on, { force: true }),
  };
}

test("a listing of the locks with waiters reads only their rows", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("few")));
  await using _ = await holdLocks(db);
  await addResults(db, "lock:", 5_000, "kept");
  const listing = `SELECT dreamer_lock.list('{"start": "", "waiting": true}')`;
  assertEquals(await db.query(listing), [{ list: '["lock:busy"]' }]);
  assertEquals(await rowsReadBy(db, listing), 1);
});

/** Makes each full listing take far longer than any time limit. */
const ENDLESS_LISTING = `
  ALTER FUNCTION dreamer_lock.list RENAME TO quick_list;
  CREATE FUNCTION dreamer_lock.list(a text) RETURNS text LANGUAGE sql AS $$
    SELECT pg_sleep(600) WHERE a NOT LIKE '%waiting%';
    SELECT dreamer_lock.quick_list(a)
  $$`;

const TIME_LIMITS = {
  library: "",
  driver: "&query_timeout=4000",
  server: "&statement_timeout=4000",
};

for (const [whose, setting] of Object.entries(TIME_LIMITS)) {
  test(`if a full listing exceeds the ${whose}'s time limit, the page says so and shows what it can`, async () => {
    const url = urlOf("lock", await newDatabase(whose));
    await using db = await pgKind.open(url);
    await using limited = await pgKind.open(url + setting);
    await db.query(SETUP + ENDLESS_LISTING);
    await using _ = await holdLocks(db);
    const page = lockPage(postgres(limited.client));
    const poll = async (search = ""): Promise<View> => {
      const response = await page(
        new Request(`http://localhost/?part=data&q=${search}`),
      );
      assertEquals(response.status, 200);
      return await response.json();
    };
    const keysOf = ({ rows }: View) => rows.map(({ key }) => key);
    try {
      await until(
        "the scan has ended",
        async () => !(await poll()).isSearching,
      );
      const view = await poll();
      assertEquals(keysOf(view), ["lock:busy"]);
      assertMatch(view.scanError!, /did not reply|statement_timeout/);
      assertEquals(keysOf(await poll("lock:calm")), ["lock:calm"]);
    } finally {
      await db.query(
        "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
      );
    }
  });
}
