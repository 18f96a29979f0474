/** A process that releases one lock on PostgreSQL after a minute, and then has nothing left to do. */
import process from "node:process";
import pg from "pg";

import { releaseAfterAMinute } from "../postgres/rows.ts";

const connectionString = process.argv.at(-1);
await releaseAfterAMinute(
  new pg.Pool({ connectionString, allowExitOnIdle: true }),
);
