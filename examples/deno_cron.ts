/**
 * Runs each tick of `Deno.cron` on only one server. If that server dies during the job, another one
 * starts it again. With croner, write `new Cron("0 3 * * *", onTick)` instead of the last line.
 *
 * The inner lock skips a tick while an earlier run is still in progress. Keep its `ttl` at most half
 * of the outer one, so that it has expired when another server takes over from a dead one.
 *
 *     deno run --unstable-cron --allow-net=localhost:6379 --allow-env examples/deno_cron.ts
 */
import { lockKey, once, withLock } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import process from "node:process";
import { setTimeout } from "node:timers/promises";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // Reconnect if a failover has demoted this server.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});

/** Stands in for your job. */
async function writeReport(tick: string, signal: AbortSignal): Promise<void> {
  console.log(`report of ${tick}`);
  await setTimeout(Number(process.env.REPORT_MS ?? 200), undefined, { signal });
}

async function onTick(): Promise<void> {
  // The minute, as in 2027-01-01T03:00. The extra second allows for a timer that fires early.
  const tick = new Date(Date.now() + 1_000).toISOString().slice(0, 16);
  const key = lockKey("cron", "report", tick);
  const run = () =>
    withLock(redis, "lock:report", ({ signal }) => writeReport(tick, signal), {
      ttl: 10,
      ifTaken: () => console.warn(`skipped ${tick}`),
    });
  await once(redis, key, run, { keep: 3_600, ttl: 30 })
    .catch(console.error); // with croner, a rejection would end the process
}

Deno.cron("report", "0 3 * * *", onTick);
