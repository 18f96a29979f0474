/** Generates what the documentation says about a first wait: its table, and the README's rows. */
import { NOT_MEASURED, rowsToTable } from "./harness.ts";
import type { RuntimeResults } from "./results.ts";
import {
  type Comparison,
  isPeer,
  nameOf,
  type Row,
  rowsOf,
  setupOf,
  wrap,
} from "./rows.ts";

/** Returns the method and the table for docs/benchmarks.md. */
export function firstWaitBlock(
  node: RuntimeResults,
  deno: RuntimeResults,
): string {
  const setup = setupOf(node, "first_wait");
  if (setup === undefined) return NOT_MEASURED;
  const { roundTripMs, quietMs, freeLocks, rounds } = setup;
  const method = `A proxy makes each round trip take ${roundTripMs} ms, and ` +
    "charges one more for a new connection. One client requests a lock just " +
    "as another starts to hold it. Before each round, both are idle for " +
    `${quietMs / 1_000} s, so that our subscription closes, and then acquire ` +
    `${freeLocks} free locks. The figures are the milliseconds from the call ` +
    `to the callback for each length of hold, as medians of ${rounds} rounds.`;
  const lines = new Map<string, Row>();
  for (
    const [runtime, measured] of Object.entries({ Deno: deno, Node: node })
  ) {
    for (const row of rowsOf(measured, "first_wait")) {
      const subject = `${row.server}: ${row.lock}`;
      lines.set(subject, {
        server: row.server,
        lock: nameOf(row.lock),
        ...lines.get(subject),
        [`${runtime}, ${row["hold ms"]} ms`]: waitOf(row),
      });
    }
  }
  return `${wrap(method)}\n\n${rowsToTable([...lines.values()])}`;
}

/** Compares this library with the fastest other one on Redis, for each length of hold. */
export function compareFirstWaits(deno: RuntimeResults): Comparison[] {
  const roundTripMs = setupOf(deno, "first_wait")?.roundTripMs;
  const rows = rowsOf(deno, "first_wait")
    .filter(({ server }) => server === "Redis");
  return [...Map.groupBy(rows, (row) => row["hold ms"])]
    .map(([holdMs, rows]) => ({
      work:
        `A process's first wait, behind a hold of ${holdMs} ms, with Redis ${roundTripMs} ms away (Deno)`,
      unit: "ms",
      ours: waitOf(rows.find((row) => !isPeer(row))!),
      best: Math.min(...rows.filter(isPeer).map(waitOf)),
    }));
}

/** Returns whole milliseconds, because the proxy's timers are no more exact than that. */
function waitOf(row: Row): number {
  return Math.round(Number(row["wait ms"]));
}
