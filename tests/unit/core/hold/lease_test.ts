/** The two clocks decide whether a lease is valid, expired or uncertain. */
import { assertEquals } from "@std/assert";

import {
  type LeaseState,
  leaseStatus,
  usableLeaseMs,
} from "../../../../src/core/hold/lease.ts";
import { test } from "../../../support/test.ts";

const HOUR_MS = 3_600_000;

/** A lease of 10 s, known to last 1 % and 2 ms less: 9,898 ms. */
const table: readonly [
  what: string,
  passedMs: number,
  passedByWallMs: number,
  state: LeaseState,
  leftMs: number,
][] = [
  ["just requested", 0, 0, "valid", 9_898],
  ["requested a while ago", 3_000, 3_000, "valid", 6_898],
  ["just before its end", 9_897, 9_897, "valid", 1],
  ["at its end", 9_898, 9_898, "expired", 0],
  ["long after its end", HOUR_MS, HOUR_MS, "expired", 0],
  ["clocks of different speed", 3_000, 3_020, "valid", 6_878],
  ["ended according to the faster clock only", 9_800, 9_898, "expired", 0],
  ["a machine that slept briefly", 1_000, 4_000, "valid", 5_898],
  ["a machine that slept for long", 1_000, HOUR_MS, "uncertain", 0],
  ["a wall clock set back", 1_000, -HOUR_MS, "valid", 8_898],
  ["a wall clock that stands still", 3_000, 0, "valid", 6_898],
  ["a stall, and a wall clock set back", 9_898, -HOUR_MS, "expired", 0],
  ["a stall, and a wall clock set forward", 9_898, HOUR_MS, "expired", 0],
  ["a monotonic clock that ran backwards", -1, 1_000, "uncertain", 0],
];

for (const [what, passedMs, passedByWallMs, state, leftMs] of table) {
  test(`a lease is ${state}: ${what}`, () => {
    const sentAt = { now: 500, wall: Date.UTC(2030, 0, 1) };
    const at = { now: 500 + passedMs, wall: sentAt.wall + passedByWallMs };
    assertEquals(leaseStatus({ sentAt, ms: 10_000 }, at), { state, leftMs });
  });
}

test("a lease of a few milliseconds is known to last for half of it", () => {
  assertEquals([1, 2, 4, 10].map((ms) => usableLeaseMs(ms)), [0.5, 1, 2, 7.9]);
});
