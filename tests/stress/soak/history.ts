/** What happened in a round, as a file that can be judged again. */
import { readFileSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import type { Write } from "../comparison/register.ts";
import { type SoakEntry, violations } from "./checker.ts";
import type { FaultRecord } from "./faults.ts";

/** All that holders wrote, and all faults. Times are in ms on the register's clock. */
export interface History {
  readonly seed: number;
  readonly seconds: number;
  readonly faults: readonly FaultRecord[];
  /** By key, in the order of arrival. */
  readonly writes: Readonly<Record<string, readonly (SoakEntry & Write)[]>>;
}

/** Describes each violation. */
export function checkHistory({ writes }: History): string[] {
  return Object.entries(writes).flatMap(([key, entries]) =>
    violations(entries).map((text) => `${key}: ${text}`)
  );
}

/** How many locks were held, by kind. */
export function countHolds({ writes }: History): Record<string, number> {
  const counts: Record<string, number> = {};
  for (const [key, entries] of Object.entries(writes)) {
    const [, kind] = key.split(":");
    const holds = new Set(entries.map(({ hold }) => hold)).size;
    counts[kind] = (counts[kind] ?? 0) + holds;
  }
  return counts;
}

/** Saves it with what went wrong; gives the name of the file. */
export function saveHistory(
  history: History,
  problems: readonly string[],
): string {
  const file = join(tmpdir(), `lock-faults-${history.seed}.json`);
  writeFileSync(file, JSON.stringify({ problems, ...history }, null, 1));
  return file;
}

/** Reads a file that `saveHistory()` wrote. */
export function readHistory(file: string): History {
  const { writes, ...rest } = JSON.parse(readFileSync(file, "utf8"));
  if (typeof writes !== "object" || writes === null) {
    throw new Error(`${file} has no history of a soak`);
  }
  return { writes, ...rest };
}
