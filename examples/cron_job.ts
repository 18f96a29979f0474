/**
 * Runs a cron job on only one of the hosts that start it. The others wait, and one of them
 * restarts the job if that host dies. A host that starts late finds the job already done.
 * If a run can last until the next one starts, add the inner lock of deno_cron.ts.
 *
 *     0 3 * * *  deno run --allow-net=localhost:6379 --allow-env examples/cron_job.ts
 */
import { lockKey, once } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import process from "node:process";
import { setTimeout } from "node:timers/promises";

/** Stands in for the nightly job. */
async function writeReport(signal: AbortSignal): Promise<{ pages: number }> {
  const pages = 3;
  for (let page = 1; page <= pages; page++) {
    // The signal aborts if the lock is lost, because another host may take over.
    await setTimeout(500, undefined, { signal });
    console.log(`wrote page ${page}`);
  }
  return { pages };
}

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // Reconnect if a failover has demoted this server.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});
try {
  // Cron uses local time, so the key needs the local date, and all hosts need the same time zone.
  // If your scheduler has a time zone of its own, pass that as `timeZone`.
  // In UTC, two runs can have the same date when summer time begins. Sweden writes YYYY-MM-DD.
  const date = new Date().toLocaleDateString("sv-SE");
  const { pages } = await once(
    redis,
    lockKey("cron", "report", date),
    (lock) => writeReport(lock.signal),
    // Remember the result for a day, and take over from a dead host after 10 seconds.
    // The job itself can take longer than that.
    { keep: 86_400, ttl: 10 },
  );
  console.log(`the report of ${date} has ${pages} pages`);
} finally {
  redis.disconnect();
}
