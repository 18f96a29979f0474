/** A request whose token is too new is repeated for less time than its caller waits. */
import { assertEquals } from "@std/assert";

import { leaseDigits } from "../../../../src/core/common/owner_lease.ts";
import { generateOwner } from "../../../../src/core/common/owners.ts";
import { repeatMs } from "../../../../src/addons/supabase/repeats.ts";
import { test } from "../../../support/test.ts";

const ownerFor = (ttlMs: number) =>
  generateOwner(undefined, undefined, false, 0, leaseDigits(ttlMs, true));

test("a request is repeated for half of its shortest lease at most", () => {
  const claims = [{ owner: ownerFor(60_000) }, { owner: ownerFor(2_000) }];
  assertEquals(repeatMs("acquire", claims[1]), 1_000);
  assertEquals(repeatMs("enqueue", claims), 1_000);
  assertEquals(repeatMs("extend", { claims }), 1_000);
});

test("a request that names a custom owner isn't repeated", () => {
  const owner = ownerFor(60_000);
  assertEquals(repeatMs("acquire", { owner: "worker-1" }), 0);
  assertEquals(repeatMs("rename", { owner, to: "worker-1" }), 0);
  assertEquals(repeatMs("extend", { claims: [{ owner }, { owner: "a" }] }), 0);
});

test("no request of a reused owner outlives its call, whatever lease that owner once had", () => {
  const owner = ownerFor(60_000);
  assertEquals(repeatMs("acquire", { owner, ttlMs: 1_000 }), 500);
  assertEquals(repeatMs("release", { owner }), 0);
});
