/**
 * Measures subjects in turns, and formats the results as tables.
 *
 * A machine's speed changes from minute to minute. Each round therefore runs every subject
 * once, and we compare the subjects within a round. tinybench and mitata finish one task before
 * they start the next, so they can compare a quiet minute with a busy one.
 */

/** The lease that every library gets. */
export const TTL_MS = 10_000;

/** What the documentation shows in place of missing results. */
export const NOT_MEASURED = "Not measured yet.";

export interface Settings {
  /** The URL of the Redis server. */
  readonly url: string;
  /** A quick run only checks that the suite works. Its figures are not reliable. */
  readonly quick: boolean;
}

export interface Quartiles {
  readonly q1: number;
  readonly median: number;
  readonly q3: number;
}

/** One value in a table. */
export type Cell = string | number | Quartiles;

/** The table that a suite produces. It is printed, and saved in results.json. */
export interface Report {
  readonly name: string;
  readonly title: string;
  /** The parameters that the documentation needs to describe the method. */
  readonly setup?: Readonly<Record<string, number>>;
  readonly rows: readonly Readonly<Record<string, Cell>>[];
}

/** The results of one subject over all rounds. */
export interface Outcome {
  readonly absolute: Quartiles;
  /** The subject's value divided by that of the first subject in the same round. */
  readonly ratio: Quartiles;
}

/**
 * Measures each subject once per round, after one round that only warms up. Returns the
 * measurements of each subject.
 *
 * The order rotates, and is reversed in every other round. That way no subject always runs
 * first, or always collects the garbage of the same neighbor.
 */
export async function takeTurns<Subject, Measurement>(
  subjects: readonly Subject[],
  rounds: number,
  measure: (subject: Subject, isWarmUp: boolean) => Promise<Measurement>,
  { beforeRound }: { beforeRound?: () => Promise<void> } = {},
): Promise<Measurement[][]> {
  const measured: Measurement[][] = subjects.map(() => []);
  await beforeRound?.();
  for (const subject of subjects) await measure(subject, true);
  for (let round = 0; round < rounds; round++) {
    await beforeRound?.();
    for (const index of orderOf(round, subjects.length)) {
      measured[index].push(await measure(subjects[index], false));
    }
  }
  return measured;
}

/** Measures one number in turns, and compares each subject with the first. */
export async function inRounds<Subject>(
  subjects: readonly Subject[],
  rounds: number,
  measure: (subject: Subject) => Promise<number>,
): Promise<Outcome[]> {
  const measured = await takeTurns(subjects, rounds, measure);
  return measured.map((values) => ({
    absolute: quartiles(values),
    ratio: quartiles(values.map((value, round) => value / measured[0][round])),
  }));
}

function orderOf(round: number, size: number): number[] {
  const order = Array.from({ length: size }, (_, i) => (i + round) % size);
  return round % 2 === 0 ? order : order.reverse();
}

/** Returns the value below which the fraction `part` of `values` lies. */
export function quantile(values: readonly number[], part: number): number {
  const sorted = [...values].sort((a, b) => a - b);
  const at = (sorted.length - 1) * part;
  const below = sorted[Math.floor(at)];
  return below + (sorted[Math.ceil(at)] - below) * (at % 1);
}

/** Returns the median of one figure over several measurements. */
export function medianOf<Name extends string>(
  measurements: readonly Readonly<Record<Name, number>>[],
  figure: Name,
): number {
  return quantile(measurements.map((it) => it[figure]), 0.5);
}

export function quartiles(values: readonly number[]): Quartiles {
  const [q1, median, q3] = [0.25, 0.5, 0.75]
    .map((part) => quantile(values, part));
  return { q1, median, q3 };
}

export function tableOf({ title, rows }: Report): string {
  return `${title}\n\n${rowsToTable(rows)}`;
}

/** Formats rows as a Markdown table with aligned columns. */
export function rowsToTable(rows: Report["rows"]): string {
  if (rows.length === 0) return NOT_MEASURED;
  const names = [...new Set(rows.flatMap((row) => Object.keys(row)))];
  const lines = [
    names,
    ...rows.map((row) => names.map((name) => textOf(row[name]))),
  ];
  const widths = names.map((_, column) =>
    Math.max(...lines.map((line) => line[column].length))
  );
  const [head, ...body] = lines.map((line) =>
    `| ${line.map((text, i) => text.padEnd(widths[i])).join(" | ")} |`
  );
  const rule = `| ${widths.map((width) => "-".repeat(width)).join(" | ")} |`;
  return [head, rule, ...body].join("\n");
}

/** Formats a cell, with fewer decimals for larger numbers. */
export function textOf(cell: Cell | undefined): string {
  if (cell === undefined) return "";
  if (typeof cell === "string") return cell;
  if (typeof cell === "number") {
    if (Number.isInteger(cell) || cell >= 100) {
      return Math.round(cell).toLocaleString("en");
    }
    return cell.toFixed(cell >= 10 ? 1 : 2);
  }
  return `${textOf(cell.median)} (${textOf(cell.q1)} – ${textOf(cell.q3)})`;
}
