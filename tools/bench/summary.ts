/** Generates the comparison in the README: the chart, its caption and the table. */
import { chartOf } from "./chart.ts";
import { NOT_MEASURED, rowsToTable, textOf } from "./harness.ts";
import type { RuntimeResults } from "./results.ts";
import {
  EQUIVALENTS,
  isPeer,
  nameOf,
  type Row,
  rowsOf,
  setupOf,
  waitText,
  wrap,
} from "./rows.ts";

/** Two rates are "about the same" if they differ by at most this fraction. */
const TOLERANCE = 0.1;

const isOurs = ({ lock }: Row): boolean => lock === "ours";

/** Returns the Markdown of each block, by the name in its marker. */
export function summaryOf(measured: RuntimeResults): Record<string, string> {
  return {
    caption: captionOf(measured),
    headline: rowsToTable(headline(measured)),
  };
}

/** Returns the chart as SVG. */
export function summaryChartOf(measured: RuntimeResults): string {
  const setup = setupOf(measured, "succession");
  if (setup === undefined) return chartOf(NOT_MEASURED, []);
  const bars = rowsOf(measured, "succession")
    .filter((row) => isOurs(row) || isPeer(row))
    .map((row) => {
      const longestWaitMs = Number(row["longest wait ms"]);
      return {
        name: nameOf(row.lock).replaceAll("*", ""),
        isOurs: isOurs(row),
        longestWaitMs,
        longestWaitText: `${waitText(longestWaitMs, setup.windowMs)} ms`,
        worstOffShare: Number(row["worst-off share"]),
      };
    });
  return chartOf("One lock, one waiter in each process", bars);
}

function captionOf(measured: RuntimeResults): string {
  const setup = setupOf(measured, "succession");
  if (setup === undefined) return NOT_MEASURED;
  const rows = rowsOf(measured, "succession");
  const [ours] = valuesOf(rows.filter(isOurs), "acquisitions/s");
  const best = Math.max(...valuesOf(rows.filter(isPeer), "acquisitions/s"));
  const verdict = Math.abs(ours / best - 1) <= TOLERANCE
    ? "about the same"
    : ours < best
    ? "lower with this library"
    : "higher with this library";
  return wrap(
    `For ${setup.windowMs / 1_000} seconds, ${setup.processes} processes ` +
      `compete for one lock. Each holds it for ${setup.holdMs} ms and then ` +
      "immediately requests it again. The other libraries poll, which " +
      "favors the process that has just released the lock. Throughput is " +
      `${verdict}: we reach ${Math.round(ours)} acquisitions per second, and ` +
      `the fastest of the others reaches ${Math.round(best)}.`,
  );
}

/** Puts this library next to the best of the others, whichever is ahead. */
function headline(measured: RuntimeResults): Row[] {
  const row = (
    label: string,
    report: string,
    column: string,
    [isThisLibrary, isOther] = [isOurs, isPeer],
  ): Row => {
    const lowest = (isIncluded: (row: Row) => boolean) => {
      const values = valuesOf(
        rowsOf(measured, report).filter(isIncluded),
        column,
      );
      return values.length === 0 ? "–" : textOf(Math.min(...values));
    };
    return {
      "": label,
      "this library": lowest(isThisLibrary),
      "best of the others": lowest(isOther),
    };
  };
  const [ofIoredis] = valuesOf(
    rowsOf(measured, "size").filter(({ lock }) => lock === "client: ioredis 6"),
    "gzipped, kB",
  );
  return [
    row(
      "Commands per second for 100 idle waiters",
      "contended_idle",
      "commands/s",
    ),
    row(
      `Size in your bundle, in kB, minified and gzipped (ioredis adds ${ofIoredis?.toFixed()})`,
      "size",
      "gzipped, kB",
      [({ lock }) => lock === "ours, withLock", isPeer],
    ),
    row(
      "Time for a free lock, relative to a plain `SET` and delete",
      "uncontended",
      "relative to bare",
      [
        ({ lock, client }) =>
          lock === "ours, withLock, waitMs" && client === "ioredis 6",
        ({ lock }) => String(lock) in EQUIVALENTS,
      ],
    ),
  ];
}

/** Returns the numbers in a column. A subject that failed has none. */
function valuesOf(rows: readonly Row[], column: string): number[] {
  return rows.map((row) => row[column])
    .map((cell) => typeof cell === "object" ? cell.median : Number(cell))
    .filter((value) => !Number.isNaN(value));
}
