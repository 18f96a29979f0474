/** Mutual exclusion in PostgreSQL's batches: no caller gets the grant of another. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, inspectLock, releaseAll } from "@dreamer/utils/lock";
import { SETUP } from "@dreamer/utils/lock/postgres";
import {
  isBatch,
  keysOf,
  TERMS,
  watched,
} from "../../support/postgres/batches.ts";
import { pgKind, POOL_SIZE } from "../../support/postgres/clients.ts";
import { setupOf } from "../../support/postgres/revisions.ts";
import { usePostgres } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

const openAs = (user: string) =>
  pgKind.open(server.url.replace("lock@", `${user}@`));
const server = usePostgres({
  hasOneDatabase: true,
  async setUp() {
    await using root = await openAs("postgres");
    await root.query("CREATE ROLE app LOGIN");
  },
});

const REVISIONS = {
  first: setupOf(1),
  second: setupOf(2),
  third: setupOf(3),
  current: SETUP,
};

for (const [name, setup] of Object.entries(REVISIONS)) {
  test(`each member of a batch gets its own reply with the ${name} revision and only USAGE`, async () => {
    await using owner = await openAs("lock");
    await owner.query("DROP SCHEMA IF EXISTS dreamer_lock CASCADE");
    await owner.query(
      "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC",
    );
    await owner.query(setup);
    await owner.query("GRANT USAGE ON SCHEMA dreamer_lock TO app");
    await using app = await openAs("app");
    const { on, sent } = await watched(app);
    const keys = [...keysOf(POOL_SIZE), "z", "first", "it's \\0 ☃", "z", "a"];
    const locks =
      (await Promise.all(keys.map((key) => acquireLock(on, key, TERMS)))).slice(
        POOL_SIZE,
      );
    assertEquals(
      locks.map((lock) => lock?.key),
      ["z", undefined, "it's \\0 ☃", undefined, "a"],
    );
    assertEquals(sent.length, POOL_SIZE + 1);
    await releaseAll(on, { force: true });
    assertEquals(sent.filter(isBatch).length, 2, "releases are combined too");
    for (const key of keys) assert(!(await inspectLock(on, key)).held);
  });
}
