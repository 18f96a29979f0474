/** Compares each subject with the bare commands on the same client. */
import { type Cell, inRounds, type Settings } from "./harness.ts";
import { openGroups, type Subject } from "./subjects.ts";

/** What to measure, and how often. */
export interface Comparison {
  readonly rounds: number;
  /** Selects the subjects to compare with the bare commands. The default is all of them. */
  isIncluded?(subject: Subject): boolean;
  /** Runs once for each subject before anything is measured. */
  warmUp(subject: Subject): Promise<unknown>;
  /** Returns the subject's value for one round. */
  measure(subject: Subject): Promise<number>;
  /** The heading of the column that shows the value. */
  readonly unit: string;
}

/** Returns a row for each subject, including those that failed to start. */
export async function compare(
  { url }: Settings,
  { rounds, isIncluded = () => true, warmUp, measure, unit }: Comparison,
): Promise<Record<string, Cell>[]> {
  const rows: Record<string, Cell>[] = [];
  for await (const { client, subjects: all, unavailable } of openGroups(url)) {
    const [bare, ...others] = all;
    const subjects = [bare, ...others.filter(isIncluded)];
    if (subjects.length === 1) continue;
    for (const subject of subjects) await warmUp(subject);
    const outcomes = await inRounds(subjects, rounds, measure);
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
