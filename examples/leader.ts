/**
 * Several servers run, and one of them should poll, consume or schedule: the leader. If
 * it dies, another one takes over within `ttl`; if it stops, at once.
 *
 *     REDIS_URL=redis://localhost:6379 deno run -A examples/leader.ts
 */
import { lead } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import { hostname } from "node:os";
import process from "node:process";
import { setTimeout } from "node:timers/promises";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // After a failover, the connection may stay open at the former primary.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
  // While Redis is silent, a command that never ends would keep SIGTERM waiting.
  commandTimeout: 5_000,
  // Replaces a connection whose host has died, or nobody would lead.
  socketTimeout: 5_000,
});
redis.on("error", (error) => console.error(error.message));
const shutdown = new AbortController();
process.once("SIGTERM", () => shutdown.abort());
process.once("SIGINT", () => shutdown.abort());

/** Stands for the work of the leader. What it starts, it starts again after a crash. */
async function startWhatIsDue(): Promise<void> {
  const count = await redis.incr("polls");
  console.log(`poll ${count} by ${process.pid}`);
}

await lead(redis, "lock:poller", async ({ signal }) => {
  // Aborts when this server should stop, or may not be the leader any more.
  while (!signal.aborted) {
    // A poll that fails does not end the lead.
    await startWhatIsDue().catch((error) => console.error(error.message));
    // The pause ends early, with an error that lead() knows.
    await setTimeout(200, undefined, { signal });
  }
}, { ttl: 10, label: `${hostname()} ${process.pid}`, signal: shutdown.signal });

redis.disconnect(); // quit() would wait for an answer
