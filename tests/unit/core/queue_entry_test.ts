/** When a request in the server's queue is repeated. */
import { assert } from "@std/assert";

import {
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
