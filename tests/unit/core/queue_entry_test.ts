/** When a request in the server's queue is repeated. */
import { assert } from "@std/assert";

import {
  leaseOf,
  pauseMs,
  type QueueEntry,
} from "../../../src/core/wait/queue_entry.ts";
import { test } from "../../support/test.ts";

test("a waiter that polls asks again before a lock that it is granted expires", () => {
  for (const ttlMs of [50, 300, 1_000, 2_000]) {
    const entry = { isNotifiable: false, position: 10, unmoved: 30, ttlMs };
    const ms = pauseMs(entry as QueueEntry, { random: () => 1 });
    assert(ms < ttlMs, `${ms} ms, with a lease of ${ttlMs} ms`);
  }
});

test("a request that the server had dropped trusts no notification, whatever its time is", () => {
  const askedAt = { now: 1_000, wall: 1_000 };
  const entry = { answered: { askedAt, serverTime: 5_000 } } as QueueEntry;
  // It may be of a grant that has expired, before the clock of the server was set back.
  const notification = { leftMs: 800, serverTime: 5_020 };
  assert(leaseOf(entry, notification, 1_060));
  assert(!leaseOf({ ...entry, wasDropped: true }, notification, 1_060));
});
