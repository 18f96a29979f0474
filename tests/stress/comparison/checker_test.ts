/** Tests which writes the comparison's checker counts as evidence of two holders. */
import { assertEquals } from "@std/assert";

import { check } from "./checker.ts";
import type { Write } from "../servers/register.ts";
import { failureOf } from "./verdict.ts";
import { test } from "../../support/test.ts";

/**
 * Parses writes in order of arrival. In `"a1 b2 A3"`, holder `a` writes at 1 ms and `b` at 2 ms. A
 * capital letter marks a write that the register refused.
 */
function writes(text: string): Write[] {
  return text.split(" ").map((word) => ({
    hold: word[0].toLowerCase(),
    at: Number(word.slice(1)),
    isRefused: word[0] !== word[0].toLowerCase(),
  }));
}

const CASES: Record<string, [text: string, stale: number, accepted: number]> = {
  "consecutive holders have no stale writes": ["a1 a2 b3 b4 c5", 0, 0],
  "a write after the successor's first write is stale": ["a1 b2 a3 b4", 1, 1],
  "every stale write is counted": ["a1 b2 a3 b4 a5 c6 b7", 3, 3],
  "a late write that the register refused counts as stale, but not as accepted":
    ["a1 b2 A3 A4 b5", 2, 0],
  "a timely write that arrives late counts as accepted, but not as stale": [
    "a1 b3 a2 b4",
    0,
    1,
  ],
  "a stale write is found even if it arrives before the successor's writes": [
    "a1 a4 b3 b5",
    1,
    0,
  ],
};

for (const [name, [text, stale, accepted]] of Object.entries(CASES)) {
  test(name, () => assertEquals(check(writes(text)), { stale, accepted }));
}

test("a timely write that arrives late fails a library only in a scenario that needs fencing", () => {
  const scenario = { title: "", run: () => Promise.resolve() };
  const result = {
    ...check(writes("a1 b3 a2 b4")),
    faultAt: 0,
    holder: { enteredAt: 1 },
    waiter: { enteredAt: 3 },
  };
  assertEquals(failureOf(scenario, result), undefined);
  assertEquals(
    failureOf({ ...scenario, needsFencing: true }, result),
    "two holders (1 write)",
  );
});
