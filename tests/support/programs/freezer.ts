/** Starts both servers, reports that it has frozen them, and waits to be killed. */
import pg from "pg";

import { startSmallPostgres } from "../postgres/server.ts";
import { say } from "../processes/child.ts";
import { startRedis } from "../redis/server.ts";

const [postgres, redis] = await Promise.all([
  startSmallPostgres(),
  startRedis(),
]);
const client = new pg.Client(postgres.url);
await client.connect();
postgres.freeze();
redis.freeze();
say({ type: "frozen" });
