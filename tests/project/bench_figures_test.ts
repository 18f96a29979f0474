/** The benchmark derives the right figures from what it records. */
import { assertEquals } from "@std/assert";

import type { Acquisition } from "../../tools/bench/contention.ts";
import { handoversOf } from "../../tools/bench/handover.ts";
import { test } from "../support/test.ts";

/** Returns an acquisition that lasts 5 ms. */
function held(
  waiter: number,
  requestedAt: number,
  acquiredAt: number,
): Acquisition {
  return { waiter, requestedAt, acquiredAt, releasedAt: acquiredAt + 5 };
}

test("the gap lasts from a release until the next holder runs", () => {
  const acquisitions = [held(0, 0, 0), held(1, 0, 7), held(0, 5, 14)];
  assertEquals(handoversOf({ from: 0, to: 20, acquisitions }), {
    gapMs: 2,
    movedShare: 1,
    longestWaitMs: 9,
  });
});

test("the longest wait includes a waiter that is starved for the whole window", () => {
  const greedy = [held(0, 0, 0), held(0, 5, 6), held(0, 11, 12)];
  const acquisitions = [...greedy, held(1, 1, 300)];
  assertEquals(handoversOf({ from: 5, to: 15, acquisitions }), {
    gapMs: 1,
    movedShare: 0,
    longestWaitMs: 10,
  });
});
