/**
 * Runs each tick of `Deno.cron` on only one server. If that server dies during the job, another one
 * starts it again. With croner, write `new Cron("0 3 * * *", onTick)` instead of the last line.
 *
 *     deno run --unstable-cron --allow-net=localhost:6379 --allow-env examples/deno_cron.ts
 */
import { lockKey, once } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import process from "node:process";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // Reconnect if a failover has demoted this server.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});

/** Stands in for your job. */
function writeReport(tick: string): void {
  console.log(`report of ${tick}`);
}

async function onTick(): Promise<void> {
  // The minute, as in 2027-01-01T03:00. The extra second allows for a timer that fires early.
  const tick = new Date(Date.now() + 1_000).toISOString().slice(0, 16);
  const key = lockKey("cron", "report", tick);
  await once(redis, key, () => writeReport(tick), { keep: 3_600 })
    .catch(console.error); // with croner, a rejection would end the process
}

Deno.cron("report", "0 3 * * *", onTick);
