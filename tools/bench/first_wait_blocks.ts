/** Generates what the documentation says about a first wait: its table, and the README's figure. */
import { NOT_MEASURED, rowsToTable, textOf } from "./harness.ts";
import type { RuntimeResults } from "./results.ts";
import { isPeer, nameOf, type Row, rowsOf, setupOf, wrap } from "./rows.ts";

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

/** Compares this library with the fastest other one for each hold, and says where we lose. */
export function firstWaitHeadline(deno: RuntimeResults): string {
  const setup = setupOf(deno, "first_wait");
  if (setup === undefined) return NOT_MEASURED;
  const rows = rowsOf(deno, "first_wait")
    .filter(({ server }) => server === "Redis");
  const holds = [...Map.groupBy(rows, (row) => Number(row["hold ms"]))]
    .map(([holdMs, rows]) => ({
      holdMs,
      ours: waitOf(rows.find((row) => !isPeer(row))!),
      best: Math.min(...rows.filter(isPeer).map(waitOf)),
    }));
  const list = (figure: keyof typeof holds[number], chosen = holds) =>
    new Intl.ListFormat("en-GB").format(chosen.map((it) => textOf(it[figure])));
  const lost = holds.filter(({ ours, best }) => best < ours);
  const verdict = lost.length === 0
    ? ""
    : lost.length === holds.length
    ? ", so we are slower"
    : `, so we are slower when the hold lasts ${
      list("holdMs", lost).replace(" and ", " or ")
    } ms`;
  return `Under Deno, with Redis ${setup.roundTripMs} ms away, a process that ` +
    `rarely waits gets a lock in **${list("ours")} ms** behind holds of ` +
    `${list("holdMs")} ms. The best of the others for each hold takes ${
      list("best")
    } ms` +
    `${verdict}.`;
}

/** Returns whole milliseconds, because the proxy's timers are no more exact than that. */
function waitOf(row: Row): number {
  return Math.round(Number(row["wait ms"]));
}
