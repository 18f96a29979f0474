/** Tests which histories the soak's checker reports as violations. */
import { rmSync } from "node:fs";

import { assertEquals } from "@std/assert";

import { type SoakEntry, violations } from "./checker.ts";
import { checkHistory, readHistory, saveHistory } from "./history.ts";
import { test } from "../../support/test.ts";

type Written = SoakEntry & { isRefused: boolean };

/** Returns the violations among holds, each given as `[from, to, limit, token]`. */
function found(
  ...holds: [from: number, to: number, limit: number | null, token?: number][]
): string[] {
  const writes = holds.flatMap(([from, to, limit, token], i) =>
    [from, to].map((at): Written => (
      { hold: `${i}`, at, limit, token, isRefused: false }
    ))
  );
  return violations(writes);
}

test("the soak accepts consecutive exclusive holders", () => {
  assertEquals(found([0, 10, 1], [11, 20, 1]), []);
});

test("the soak reports any holder that overlaps with an exclusive holder", () => {
  const two = "2 holders where 1 may be, for 5.0 ms";
  assertEquals(found([0, 10, 1], [5, 20, 1]), [two]);
  assertEquals(found([0, 10, null], [5, 20, 1]), [two]);
  assertEquals(found([0, 10, 1], [5, 20, null]), [two]);
});

test("the soak accepts overlapping shared holders, but no more holders than permits", () => {
  assertEquals(found([0, 10, null], [5, 20, null], [6, 7, null]), []);
  assertEquals(found([0, 10, 2], [5, 20, 2]), []);
  const three = "3 holders where 2 may be, for 1.0 ms";
  assertEquals(found([0, 10, 2], [5, 20, 2], [6, 7, 2]), [three]);
});

test("the soak reports a fencing token that doesn't increase", () => {
  assertEquals(found([0, 1, 1, 7], [2, 3, 1, 8]), []);
  const equal = "fencing token 7 after 7";
  assertEquals(found([0, 1, 1, 7], [2, 3, 1, 7]), [equal]);
});

test("the soak reports a result that is computed again while it is kept", () => {
  const write = (hold: string, at: number, keptUntil?: number): Written => ({
    hold,
    at,
    limit: 1,
    isRefused: false,
    ...keptUntil !== undefined && { keptUntil },
  });
  const stored = write("a", 20, 220);
  assertEquals(violations([write("a", 0), stored, write("b", 230)]), []);
  // The second run is allowed here, because it started before any caller had the result.
  assertEquals(violations([write("a", 0), write("b", 10), stored]), []);
  const again = "a result computed again 120.0 ms before its end";
  assertEquals(violations([write("a", 0), stored, write("b", 100)]), [again]);
});

test("a saved history shows the same violations when it is read back", () => {
  const write = { hold: "a", at: 1, limit: 1, token: 5, isRefused: false };
  const writes = { "soak:fenced:0": [write, { ...write, hold: "b", at: 2 }] };
  const history = { seed: -1, seconds: 1, faults: [], writes };
  const file = saveHistory(history, checkHistory(history));
  try {
    const found = ["soak:fenced:0: fencing token 5 after 5"];
    assertEquals(checkHistory(readHistory(file)), found);
  } finally {
    rmSync(file);
  }
});
