/** The benchmark derives the right figures from what it records. */
import { assertEquals, assertStringIncludes } from "@std/assert";

import type { Acquisition } from "../../../tools/bench/contention.ts";
import type { Row } from "../../../tools/bench/rows.ts";
import { columnsOf } from "../../../tools/bench/runtime_tables.ts";
import { successionsOf } from "../../../tools/bench/succession.ts";
import { summaryOf } from "../../../tools/bench/summary.ts";
import { test } from "../../support/test.ts";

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
  assertEquals(successionsOf({ from: 0, to: 20, acquisitions }), {
    gapMs: 2,
    movedShare: 1,
    longestWaitMs: 9,
  });
});

test("the longest wait includes a waiter that is starved for the whole window", () => {
  const greedy = [held(0, 0, 0), held(0, 5, 6), held(0, 11, 12)];
  const acquisitions = [...greedy, held(1, 1, 300)];
  assertEquals(successionsOf({ from: 5, to: 15, acquisitions }), {
    gapMs: 1,
    movedShare: 0,
    longestWaitMs: 10,
  });
});

test("the caption calls the throughput about the same only if it is", () => {
  const captionFor = (rate: number): string => {
    const rates = { "bare queue": 200, ours: rate, slow: 50, fast: 100 };
    const rows = Object.entries(rates)
      .map(([lock, rate]) => ({ lock, "acquisitions/s": rate }));
    const setup = { processes: 4, holdMs: 5, windowMs: 3_000 };
    const reports = {
      succession: { name: "succession", title: "", machine: "", setup, rows },
    };
    const measured = { version: "", packages: {}, reports };
    return summaryOf(measured, measured)
      .caption.replaceAll("\n", " ");
  };
  assertStringIncludes(captionFor(95), "Throughput is about the same");
  assertStringIncludes(captionFor(80), "Throughput is lower");
  assertStringIncludes(captionFor(120), "Throughput is higher");
});

test("the README's table has the best other library for each hold, and marks who is ahead", () => {
  const waits = [
    ["PostgreSQL", "ours, withLock, waitMs", [2, 2, 2]],
    ["PostgreSQL", "pg_advisory_lock", [1, 1, 1]],
    ["Redis", "ours, withLock, waitMs", [70.4, 120, 330]],
    ["Redis", "one peer", [70, 150, 350]],
    ["Redis", "another peer", [160, 110, 420]],
  ] as const;
  const rows = waits.flatMap(([server, lock, waitsMs]) =>
    [10, 60, 300].map((holdMs, i) => (
      { server, lock, "hold ms": holdMs, "wait ms": waitsMs[i] }
    ))
  );
  const setup = { roundTripMs: 30 };
  const reports = {
    first_wait: { name: "first_wait", title: "", machine: "", setup, rows },
  };
  const measured = { version: "", packages: {}, reports };
  const figures = summaryOf(measured, measured).headline.split("\n")
    .filter((line) => line.includes("first wait"))
    .map((line) => line.split("|").slice(2, 4).map((cell) => cell.trim()));
  assertEquals(figures, [
    ["70 ms", "70 ms"],
    ["120 ms", "**110 ms**"],
    ["**330 ms**", "350 ms"],
  ]);
});

test("each runtime's column has its own figure for the subject, or a dash", () => {
  const measured = (...rows: Row[]) => ({
    version: "",
    packages: {},
    reports: { free: { name: "free", title: "", machine: "", rows } },
  });
  const ours = { client: "a", lock: "ours" };
  const results = {
    node: measured({ ...ours, ms: 1 }),
    deno: measured({ ...ours, client: "b", ms: 2 }, { ...ours, ms: 3 }),
    bun: measured({ ...ours, ms: "failed: no reply" }),
  };
  assertEquals(columnsOf(results, "free", ours, "ms"), {
    Deno: 3,
    Bun: "–",
    Node: 1,
  });
});
