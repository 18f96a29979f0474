/**
 * All servers run the database migrations when they start, at the same time. Here one of
 * them does, and the others wait for it.
 *
 *     REDIS_URL=redis://localhost:6379 deno run -A examples/migrations.ts
 *
 * If the server dies, the next one begins with the migration that was not finished. So write
 * each so that it can be repeated (`CREATE TABLE IF NOT EXISTS …`), or store its number in
 * the same transaction.
 */
import { withLock } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import process from "node:process";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // After a failover, the connection may stay open at the former primary.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});

/** Stand for yours. Only ever add to the end. */
const migrations: (() => Promise<unknown>)[] = [
  () => redis.sadd("tables", "users"),
  () => redis.sadd("tables", "orders"),
  () => redis.sadd("tables", "prices"),
];

const version = async () => Number(await redis.get("schema:version"));

async function migrate(): Promise<void> {
  if (await version() >= migrations.length) return;
  await withLock(redis, "lock:migrations", async (lock) => {
    // Another server may have done some of them before it had to stop.
    const done = await version();
    for (const [index, migration] of migrations.entries()) {
      if (index < done) continue;
      lock.assertHeld();
      await migration();
      // After a long pause, another server may have got further.
      lock.assertHeld();
      await redis.set("schema:version", index + 1);
      console.log(`migrated to ${index + 1}`);
    }
  }, { ttl: 10, waitMs: Infinity });
}

await migrate();
console.log("ready"); // … start the server …
await redis.quit();
