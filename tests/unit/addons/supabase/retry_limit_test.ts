/** A request whose token is too new is repeated for less time than its caller waits. */
import { assertEquals } from "@std/assert";

import { encodeOwnerLease } from "../../../../src/core/common/owner_lease.ts";
import { generateOwner } from "../../../../src/core/common/owners.ts";
import { tokenRetryLimitMs } from "../../../../src/addons/supabase/retry_limit.ts";
import { test } from "../../../support/test.ts";

const ownerFor = (ttlMs: number) =>
  generateOwner(undefined, undefined, false, 0, encodeOwnerLease(ttlMs, true));

test("a request is repeated for half of its shortest lease at most", () => {
  const claims = [{ owner: ownerFor(60_000) }, { owner: ownerFor(2_000) }];
  assertEquals(tokenRetryLimitMs("acquire", claims[1]), 1_000);
  assertEquals(tokenRetryLimitMs("enqueue", claims), 1_000);
  assertEquals(tokenRetryLimitMs("extend", { claims }), 1_000);
});

test("a request that names a custom owner isn't repeated", () => {
  const owner = ownerFor(60_000);
  assertEquals(tokenRetryLimitMs("acquire", { owner: "worker-1" }), 0);
  assertEquals(tokenRetryLimitMs("rename", { owner, to: "worker-1" }), 0);
  assertEquals(
    tokenRetryLimitMs("extend", { claims: [{ owner }, { owner: "a" }] }),
    0,
  );
});

test("no request of a reused owner outlives its call, whatever lease that owner once had", () => {
  const owner = ownerFor(60_000);
  assertEquals(tokenRetryLimitMs("acquire", { owner, ttlMs: 1_000 }), 500);
  assertEquals(tokenRetryLimitMs("release", { owner }), 0);
});
