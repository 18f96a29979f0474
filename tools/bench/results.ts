/** The format of results.json, which main.ts writes and document.ts reads. */
import type { Report } from "./harness.ts";

export interface RuntimeResults {
  readonly version: string;
  /** A one-line description of the processors, the operating system and the Redis server. */
  readonly machine: string;
  /** The versions of the packages, by name. */
  readonly packages: Readonly<Record<string, string>>;
  /** The latest report of each name. */
  readonly reports: Readonly<Record<string, Report>>;
}

/** The results of each runtime: `node`, `deno` or `bun`. */
export type Results = Partial<Record<string, RuntimeResults>>;
