/** How many deferred calls are admitted at once. */
import { assertEquals } from "@std/assert";

import { RoundSize } from "../../../src/core/wait/round_size.ts";
import { test } from "../../support/test.ts";

/** The sizes and round trips after rounds whose pings took so long, ahead and behind. */
function after(...rounds: [number, number][]) {
  const link = { roundTripMs: 0 };
  const size = new RoundSize(link);
  return rounds.map(([aheadMs, behindMs]) => {
    size.after({ aheadMs, behindMs }, 10_000);
    return `${size.calls}/${link.roundTripMs}`;
  }).join(" ");
}

test("a round grows or shrinks towards a delay of 200 ms", () => {
  assertEquals(
    after([0, 10], [20, 100], [100, 200], [300, 1_000]),
    "64/0 128/0 128/0 64/0",
  );
});

test("a delay that the round has not caused does not shrink it", () => {
  assertEquals(
    after([900, 901], [300, 250], [1_500, 1_550]),
    "64/0 512/0 512/0",
  );
});

test("rounds stay small behind a backlog of seconds", () => {
  assertEquals(
    after([4_800, 4_800], [4_700, 4_700], [4_600, 4_600], [2_500, 2_500], [
      5,
      9,
    ]),
    "8/0 8/500 8/500 8/500 64/500",
  );
});

test("a time that stays the same is the round trip, however long", () => {
  const slow: [number, number] = [3_000, 3_000];
  assertEquals(after(slow, slow, slow, slow), "8/0 8/500 8/500 64/3000");
});

test("but not if the rounds can explain it", () => {
  assertEquals(after([100, 200], [100, 200], [100, 200]), "8/0 8/0 8/0");
});

test("a round has a limit, however quick its pings were", () => {
  assertEquals(
    after([0, 0], [0, 0], [0, 0], [0, 0]),
    "64/0 512/0 2048/0 2048/0",
  );
});
