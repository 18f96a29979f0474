/** PGlite, whose clock is too coarse for a statement to tell whether it is in a transaction. */
import { assertRejects } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { guard, postgres } from "@dreamer/utils/lock/postgres";
import { pglite } from "../../../support/postgres/clients.ts";
import { test } from "../../../support/test.ts";

test(
  "guard() refuses a PGlite database that is passed instead of its transaction",
  async () => {
    await using db = await pglite.open("");
    await using lock = await acquireLock(postgres(db.client), "k", {
      ttl: 600,
    });
    await assertRejects(
      () => guard(db.client, lock),
      TypeError,
      "needs an open transaction",
    );
  },
  { timeoutMs: 120_000 },
);
