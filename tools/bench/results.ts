/** What results.json holds: `main.ts` writes it, `document.ts` reads it. */
import type { Report } from "./harness.ts";

/** What was measured under one runtime. */
export interface RuntimeResults {
  readonly version: string;
  /** Processors, system and server, in a line. */
  readonly machine: string;
  /** The versions of the packages, by name. */
  readonly packages: Readonly<Record<string, string>>;
  /** By the name of the report. */
  readonly reports: Readonly<Record<string, Report>>;
}

/** By runtime: `node`, `deno`, `bun`. */
export type Results = Partial<Record<string, RuntimeResults>>;
