/** What the checker takes for two holders, and what not. */
import { assertEquals } from "@std/assert";

import { check } from "./checker.ts";
import type { Write } from "./register.ts";
import { failureOf } from "./verdict.ts";
import { test } from "../../support/test.ts";

/**
 * Writes in their order of arrival: `"a1 b2 A3"` is one by `a` at 1 ms, and so on;
 * upper case is refused.
 */
function writes(text: string): Write[] {
  return text.split(" ").map((word) => ({
    hold: word[0].toLowerCase(),
    at: Number(word.slice(1)),
    isRefused: word[0] !== word[0].toLowerCase(),
  }));
}

const CASES: Record<string, [text: string, stale: number, accepted: number]> = {
  "holders one after the other are fine": ["a1 a2 b3 b4 c5", 0, 0],
  "a write after the successor's first is stale": ["a1 b2 a3 b4", 1, 1],
  "each of them counts": ["a1 b2 a3 b4 a5 c6 b7", 3, 3],
  "a refused write is stale, but not accepted": ["a1 b2 A3 A4 b5", 2, 0],
  "a write that only arrives late is accepted": ["a1 b3 a2 b4", 0, 1],
  "a write that arrives early hides nothing": ["a1 a4 b3 b5", 1, 0],
};

for (const [name, [text, stale, accepted]] of Object.entries(CASES)) {
  test(name, () => assertEquals(check(writes(text)), { stale, accepted }));
}

test("a write that was checked in time fails a lock only where it can be refused", () => {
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
