/** The format of results.json, which main.ts writes and document.ts reads. */
import type { Report } from "./harness.ts";

const ON_EACH_RUNTIME: readonly string[] = [
  "cold",
  "uncontended",
  "many_keys",
  "contended",
  "idempotent",
  "run_idempotent",
];

/** Whether the documentation shows a suite's results for a runtime. It shows all of them for Node. */
export function isDocumented(suite: string, runtime: string): boolean {
  return runtime === "node" || ON_EACH_RUNTIME.includes(suite) ||
    (runtime === "deno" && suite === "first_wait");
}

/** Each report names its machine, because a suite can be repeated on another one. */
export interface SavedReport extends Report {
  /** A one-line description of the processors, the operating system and the Redis server. */
  readonly machine: string;
}

export interface RuntimeResults {
  readonly version: string;
  /** The versions of the packages, by name. */
  readonly packages: Readonly<Record<string, string>>;
  /** The latest report of each name. */
  readonly reports: Readonly<Record<string, SavedReport>>;
}

/** The results of each runtime: `node`, `deno` or `bun`. */
export type Results = Partial<Record<string, RuntimeResults>>;
