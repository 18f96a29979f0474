/** Installs Redis and PostgreSQL if they are missing, for `deno task test` and `bun test`. */
import process from "node:process";

import { installServers } from "../system/packages.mjs";

try {
  await installServers();
} catch (error) {
  // The message has the remedy, which a stack trace would bury.
  console.error(error.message);
  process.exit(1);
}
