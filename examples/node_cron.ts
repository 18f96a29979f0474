/**
 * A cron job runs on every server, and should run on one. With node-cron 4.6 or later,
 * a lock for each run decides which.
 *
 *     REDIS_URL=redis://localhost:6379 deno run -A examples/node_cron.ts
 *
 * If that server dies, the run is not repeated. Where it must be, see cron_job.ts.
 */
import { acquireLock, lockKey } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import { schedule, setRunCoordinator } from "node-cron";
import process from "node:process";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // After a failover, the connection may stay open at the former primary.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});

setRunCoordinator({
  /** `run` is the name of the task and its time; `leaseMs` is `distributedLease`. */
  async shouldRun(run, leaseMs) {
    const lock = await acquireLock(redis, lockKey("cron", run), {
      ttl: leaseMs / 1_000,
      throwOnFail: false,
    });
    // Never released: a server whose clock is late asks after the run has ended.
    return lock !== null;
  },
});

schedule(process.env.SCHEDULE ?? "0 3 * * *", ({ date }) => {
  console.log(`run of ${date.toISOString()}`); // … your job …
}, {
  name: "report",
  distributed: true,
  distributedLease: 60_000, // more than the clocks of your servers differ
});
