/** The production setup of docs/postgres.md labels locks, and refuses a server that can't work. */
import { assertEquals, assertRejects } from "@std/assert";

import { acquireLock, type Backend, inspectLock } from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { postgres } from "@dreamer/utils/lock/postgres";
import { pgKind } from "../support/postgres_clients.ts";
import { startSmallPostgres } from "../support/postgres_server.ts";
import { test } from "../support/test.ts";
import { definedIn } from "./page_code.ts";

test("openLocks() returns a backend with the label, and rejects if the database is missing", async () => {
  await using server = await startSmallPostgres();
  await using db = await pgKind.open(server.url);
  await using missing = await pgKind.open(`${server.url}_missing`);
  const openLocks = await definedIn<
    (pool: unknown, label: string) => Promise<Backend>
  >(
    "postgres.md",
    "openLocks",
    { checkSetup, postgres, console: { warn() {} } },
  );
  await assertRejects(
    () => openLocks(missing.client, "web-1"),
    Error,
    "no such database",
  );
  const locks = await openLocks(db.client, "web-1");
  await using _ = await acquireLock(locks, "k");
  assertEquals((await inspectLock(locks, "k")).label, "web-1");
});
