/** Checks the history of a round, and saves it so that it can be checked again later. */
import { readFileSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import type { Write } from "../servers/register.ts";
import { type SoakEntry, violations } from "./checker.ts";
import type { FaultRecord } from "./faults.ts";

/** All writes and faults of a round. Times are in ms on the register's clock. */
export interface History {
  readonly seed: number;
  readonly seconds: number;
  readonly faults: readonly FaultRecord[];
  /** The writes for each key, in order of arrival. */
  readonly writes: Readonly<Record<string, readonly (SoakEntry & Write)[]>>;
}

/** Describes each violation in a history. */
export function checkHistory({ writes }: History): string[] {
  return Object.entries(writes).flatMap(([key, entries]) =>
    violations(entries).map((text) => `${key}: ${text}`)
  );
}

/** Counts the holds of each kind of lock. */
export function countHolds({ writes }: History): Record<string, number> {
  const counts: Record<string, number> = {};
  for (const [key, entries] of Object.entries(writes)) {
    const [, kind] = key.split(":");
    const holds = new Set(entries.map(({ hold }) => hold)).size;
    counts[kind] = (counts[kind] ?? 0) + holds;
  }
  return counts;
}

/** Saves a history and its problems in a temporary file, and returns the file's path. */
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
