/**
 * A cron job runs on every server, and should run on one. Here the others wait until it is
 * done. If the server dies that runs it, another one runs it again from the start. A server
 * whose clock is late finds that it was done.
 *
 *     0 3 * * *  REDIS_URL=redis://localhost:6379 deno run -A examples/cron_job.ts
 */
import { lockKey, once } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import process from "node:process";
import { setTimeout } from "node:timers/promises";

/** Stands for the work of a night. */
async function writeReport(signal: AbortSignal): Promise<{ pages: number }> {
  const pages = 3;
  for (let page = 1; page <= pages; page++) {
    // Aborted if the lock is lost: then another host may have begun.
    await setTimeout(500, undefined, { signal });
    console.log(`wrote page ${page}`);
  }
  return { pages };
}

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // After a failover, the connection may stay open at the former primary.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});
try {
  const date = new Date().toISOString().slice(0, 10);
  const { pages } = await once(
    redis,
    lockKey("cron", "report", date),
    (lock) => writeReport(lock.signal),
    // For how many seconds the job counts as done; and how long it takes until
    // another host takes over from one that died. The job itself may take longer.
    { keep: 86_400, ttl: 10 },
  );
  console.log(`the report of ${date} has ${pages} pages`);
} finally {
  redis.disconnect();
}
