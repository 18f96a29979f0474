/** The advice that `guard()` gives before it sends anything. */
import { assertRejects } from "@std/assert";

import { guard } from "@dreamer/utils/lock/postgres";
import { sendAndVerifyTransaction } from "../../../../src/backends/postgres/clients/transaction.ts";
import { test } from "../../../support/test.ts";

test("guard() says which lock to pass in place of a @HeldLock() or a signal", async () => {
  const { signal } = new AbortController();
  for (const lock of [{ signal, fencingToken: undefined }, signal]) {
    await assertRejects(
      () => guard({}, lock as never),
      TypeError,
      "pass the lock from withLock() or acquireLock() of @dreamer/utils/lock",
    );
  }
});

test("guard() asks for a function in place of Slonik's transaction", async () => {
  const query = () => Promise.reject(new TypeError("not a tagged template"));
  const tx = { query, maybeOneFirst: query };
  await assertRejects(
    () => sendAndVerifyTransaction("guard", tx, "SELECT true", false),
    TypeError,
    "with Slonik, pass a function that sends a statement in the transaction",
  );
});
