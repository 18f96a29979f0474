/**
 * Runs database migrations on one server at startup, while the other servers wait.
 *
 *     deno run --allow-net=localhost:6379 --allow-env examples/migrations.ts
 *
 * If that server dies, the next one starts with the unfinished migration. So make each one safe
 * to repeat (`CREATE TABLE IF NOT EXISTS …`), or store its number in the same transaction.
 */
import { withLock } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import process from "node:process";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // Reconnect if a failover has demoted this server.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});

/** These stand in for your migrations. Add new ones only at the end. */
const migrations: (() => Promise<unknown>)[] = [
  () => redis.sadd("tables", "users"),
  () => redis.sadd("tables", "orders"),
  () => redis.sadd("tables", "prices"),
];

const version = async () => Number(await redis.get("schema:version"));

async function migrate(): Promise<void> {
  if (await version() >= migrations.length) return;
  await withLock(redis, "lock:migrations", async (lock) => {
    // Another server may have run some migrations while this one was waiting.
    const done = await version();
    for (const [index, migration] of migrations.entries()) {
      if (index < done) continue;
      lock.assertHeld();
      await migration();
      // After a long pause, another server may already be further ahead.
      lock.assertHeld();
      await redis.set("schema:version", index + 1);
      console.log(`migrated to ${index + 1}`);
    }
  }, { ttl: 10, waitMs: Infinity });
}

await migrate();
console.log("ready"); // … start the server …
await redis.quit();
