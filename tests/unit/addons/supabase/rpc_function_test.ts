/** The function for supabase-js is a stored format, so it changes only with a new revision. */
import { assertEquals } from "@std/assert";
import { createHash } from "node:crypto";

import { rpcFunctionSql } from "../../../../src/addons/supabase/rpc_function.ts";
import {
  EXPOSED_NAME,
  operationsIn,
  RELEASED_FUNCTIONS,
} from "../../../support/supabase/revisions.ts";
import { test } from "../../../support/test.ts";

/** The SHA-256 of each revision of the function, from 1. Add to this list, and never change it. */
const HASHES = [
  "f311e10b1db2134e4c2b63b89e2f0db92fe063b976030621d35ce625f64279be",
];

const current = rpcFunctionSql(EXPOSED_NAME);
const hashOf = (text: string) =>
  createHash("sha256").update(text).digest("hex");

test("the exposed function doesn't change without a new revision", () => {
  assertEquals(RELEASED_FUNCTIONS.map(hashOf), HASHES);
  assertEquals(
    hashOf(current),
    HASHES.at(-1),
    'Add a revision: see "Changing stored SQL" in CONTRIBUTING.md',
  );
});

test("the exposed function keeps every operation that a released client sends", () => {
  const operations = operationsIn(current);
  const missing = RELEASED_FUNCTIONS.flatMap(operationsIn)
    .filter((name) => !operations.includes(name));
  assertEquals(missing, []);
});
