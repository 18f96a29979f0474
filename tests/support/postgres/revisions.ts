/** The released revisions of the PostgreSQL schema, which must keep working. */
import { readFileSync } from "node:fs";

import { REVISION } from "../../../src/backends/postgres/schema.ts";

/** The numbers of all revisions before the current one. */
export const EARLIER_REVISIONS: readonly number[] = Array.from(
  { length: REVISION - 1 },
  (_, index) => index + 1,
);

/** Returns `SETUP` as it was in an earlier revision. Never change its file. */
export function setupOf(revision: number): string {
  const file = new URL(`./revisions/${revision}.sql`, import.meta.url);
  return readFileSync(file, "utf8");
}
