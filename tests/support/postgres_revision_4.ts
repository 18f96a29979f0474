/** The fourth released revision of the PostgreSQL schema, which must keep working. */
import { readFileSync } from "node:fs";

/** `SETUP` as it was in that release. Never change its file. */
export const FOURTH_SETUP: string = readFileSync(
  new URL("./postgres_revision_4.sql", import.meta.url),
  "utf8",
);
