/** Generates the comparison in the README. */
import { type Bar, chartOf } from "./chart.ts";
import { rowsToTable, textOf } from "./harness.ts";
import type { RuntimeResults } from "./results.ts";
import { isPeer, nameOf, type Row, rowsOf } from "./rows.ts";

/** Returns the Markdown of each block, by the name in its marker. */
export function summaryOf(measured: RuntimeResults): Record<string, string> {
  return { headline: rowsToTable(headline(measured)) };
}

/** Returns the chart as SVG. */
export function summaryChartOf(measured: RuntimeResults): string {
  return chartOf("One lock, 64 waiters in 4 processes", barsOf(measured));
}

function barsOf(measured: RuntimeResults): Bar[] {
  return rowsOf(measured, "contended")
    .filter((row) => row["hold ms"] === 0 && isPeerOrOurs(row))
    .map((row) => ({
      name: nameOf(row.lock).replaceAll("*", ""),
      isOurs: row.lock === "ours",
      acquisitionsPerS: Number(row["acquisitions/s"]),
      leastShare: Number(row["worst-off share"]),
    }));
}

/** Whether it is a library as its users have it, and could be measured. */
function isPeerOrOurs(row: Row): boolean {
  const lock = String(row.lock);
  const isMeasured = typeof row["acquisitions/s"] === "number";
  return isMeasured && (lock === "ours" || !/^(ours|bare)/.test(lock));
}

/** The README's table: this library beside the best of the others, whichever is ahead. */
function headline(measured: RuntimeResults): Row[] {
  const rows = (name: string) => rowsOf(measured, name);
  return [
    beside("Commands per second for 100 idle waiters", {
      rows: rows("contended_idle"),
      column: "commands/s",
    }),
    beside("Commands per second to renew 1,000 locks", {
      rows: rows("held"),
      column: "commands/s",
    }),
    beside("Uncontended latency, relative to bare Redis commands", {
      rows: rows("uncontended").filter((row) => row.client === "ioredis 6"),
      column: "relative to bare",
    }),
    beside("CPU time to import the library, in ms", {
      rows: rows("cold"),
      column: "import, CPU ms",
    }),
    beside("Round trips for a new process to find a lock taken", {
      rows: rows("cold"),
      column: "first refusal, round trips",
    }),
  ];
}

/** One column of a report, of which less is better. */
interface Measure {
  readonly rows: readonly Row[];
  readonly column: string;
}

function beside(what: string, { rows, column }: Measure): Row {
  const valueOf = (row: Row): number => {
    const cell = row[column];
    return typeof cell === "object" ? cell.median : Number(cell);
  };
  const ours = rows.filter(({ lock }) => lock === "ours").map(valueOf);
  const others = rows
    .filter(isPeer)
    .map(valueOf).filter((value) => !Number.isNaN(value));
  const show = (values: number[]) =>
    values.length === 0 ? "–" : textOf(Math.min(...values));
  return {
    "": what,
    "this library": show(ours),
    "best of the others": show(others),
  };
}
