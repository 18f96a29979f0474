/**
 * How does each way of locking compare with the bare commands on its client?
 * The table of it, for any one measure.
 */
import { type Cell, inRounds, type Outcome, type Settings } from "./harness.ts";
import { openGroups, type Subject } from "./subjects.ts";

/** What is measured, and how often. */
export interface Comparison {
  readonly rounds: number;
  /** Before anything counts, once for each subject: code, scripts, buffers. */
  warmUp(subject: Subject): Promise<unknown>;
  /** One round's value of one subject. */
  measure(subject: Subject): Promise<number>;
  /** The column with the value itself. */
  readonly unit: string;
}

/** One row for each subject, and for each that cannot run here. */
export async function compare(
  { url }: Settings,
  { rounds, warmUp, measure, unit }: Comparison,
): Promise<Record<string, Cell>[]> {
  const rows: Record<string, Cell>[] = [];
  for await (const { client, subjects, unavailable } of openGroups(url)) {
    for (const subject of subjects) await warmUp(subject);
    const outcomes: Outcome[] = await inRounds(subjects, rounds, measure);
    outcomes.forEach(({ ratio, absolute }, index) =>
      rows.push({
        client,
        lock: subjects[index].name,
        "relative to bare": index === 0 ? 1 : ratio,
        [unit]: absolute.median,
      })
    );
    for (const { name, reason } of unavailable) {
      rows.push({
        client,
        lock: name,
        "relative to bare": `failed: ${reason}`,
      });
    }
  }
  return rows;
}
