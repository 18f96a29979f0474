/** The locks of `memory()` have increasing tokens, and stay cheap with many holders and waiters. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, inspectLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Holders } from "../../../../src/backends/memory/holders.ts";
import { RequestQueue } from "../../../../src/backends/memory/requests.ts";
import { claimOf } from "../../../support/redis/direct.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { test } from "../../../support/test.ts";
import { assertFew, countReads } from "../../../support/models/fake_servers.ts";

test("readers that are granted a lock together after an expiry get increasing tokens", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  await acquireLock(on, "k", { ttl: 1 });
  const options = { shared: true, fencing: true, waitMs: 9_000 };
  const waiting = [0, 1, 2].map(() => acquireLock(on, "k", options));
  await clock.advance(2_000);
  const [a, b, c] = (await Promise.all(waiting)).map((it) => it.fencingToken!);
  assert(a < b && b < c, `${[a, b, c]}`);
});

const MANY = 200;
const keys = Array.from({ length: MANY }, (_, i) => `k${i}`);

test("memory() scans its holders only when a lease may have expired", () => {
  const holders = new Holders();
  const first = { since: 0, expiresAt: 500 };
  const reads = countReads(first, "expiresAt");
  holders.set("first", first);
  for (const [now, owner] of keys.entries()) {
    holders.removeExpired(now);
    holders.set(owner, { since: now, expiresAt: 1_000 + now });
  }
  for (const _ of keys) {
    assertEquals(holders.leaseEnds, { first: 500, last: 1_199 });
  }
  assertFew(reads);
  holders.setLeaseEnd("k199", 300);
  holders.removeExpired(300);
  assertEquals(holders.leaseEnds, { first: 500, last: 1_198 });
});

test("memory() finds a request without scanning the queue", () => {
  const requests = new RequestQueue();
  for (const [i, owner] of keys.entries()) {
    // Each ticket is shared by two requests.
    requests.add({
      ...claimOf("k"),
      owner,
      fencing: false,
      ticket: i >> 1,
      since: 0,
    });
  }
  const reads = countReads(requests.all[0], "owner");
  assertEquals(keys.map((owner) => requests.indexOf(owner)), [...keys.keys()]);
  assertFew(reads);
});

test("memory() never reports more time than the lease has, despite floating-point errors", async () => {
  const clock = new FakeClock();
  await clock.advance(12_768.3);
  assert(clock.now() + 20_000 - clock.now() > 20_000, "the sum is exact");
  const on = memory({ clock });
  await acquireLock(on, "k", { ttl: 20 });
  assertEquals((await inspectLock(on, "k")).remainingMs, 20_000);
});

test("memory() doesn't round up a lease that ends beyond the safe integers", async () => {
  const clock = new FakeClock();
  await clock.advance(15_831.25);
  const on = memory({ clock });
  const ttlMs = 9_007_199_254_740_000;
  await acquireLock(on, "k", { ttlMs });
  const { remainingMs = 0 } = await inspectLock(on, "k");
  assert(
    remainingMs <= ttlMs && remainingMs > ttlMs - 60_000,
    `${remainingMs}`,
  );
});
