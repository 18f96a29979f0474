/** Installs Redis and PostgreSQL if they are missing, for `deno task test`. */
import { bringPostgres, bringRedis } from "../bring.mjs";

await bringRedis();
await bringPostgres();
