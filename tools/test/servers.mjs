/** Installs Redis and PostgreSQL if they are missing, for `deno task test` and `bun test`. */
import { installPostgres, installRedis } from "../install.mjs";

await installRedis();
await installPostgres();
