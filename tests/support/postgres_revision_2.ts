/** The second released revision of the PostgreSQL schema, which must keep working. */
import { readFileSync } from "node:fs";

/** `SETUP` as it was in that release. Never change its file. */
export const SECOND_SETUP: string = readFileSync(
  new URL("./postgres_revision_2.sql", import.meta.url),
  "utf8",
);
