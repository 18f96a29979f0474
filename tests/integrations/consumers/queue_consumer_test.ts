/** The example of a worker pays each payout once, with the real BullMQ, and a shutdown fails no job. */
import { assert, assertEquals, assertMatch } from "@std/assert";
import { Queue } from "bullmq";

import { inspectIdempotent } from "@dreamer/utils/lock/idempotency";
import {
  printed,
  startExample,
  whoPrints,
} from "../../project/examples/programs.ts";
import { startProxy } from "../../support/network/proxy.ts";
import type { Script } from "../../support/processes/process.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { sleep } from "../../support/time/sleep.ts";
import { until } from "../../support/time/until.ts";

/** Starts one server for the queue and one for the locks. Each job has a single attempt. */
async function startSite() {
  const [queueServer, lockServer] = await Promise.all([
    startRedis(),
    startRedis(),
  ]);
  const { host, port } = queueServer;
  const queue = new Queue("payouts", { connection: { host, port } });
  const workers: Script[] = [];
  const startWorker = (paymentMs: number, env = {}) => {
    const worker = startExample("queue_consumer.ts", {
      REDIS_URL: queueServer.url,
      LOCKS_URL: lockServer.url,
      PAYMENT_MS: String(paymentMs),
      ...env,
    });
    workers.push(worker);
    return worker;
  };
  const untilFinished = (count: number) =>
    until(
      `${count} jobs have finished`,
      async () =>
        await queue.getJobCountByTypes("completed", "failed") === count,
    );
  return {
    queue,
    queueServer,
    lockServer,
    startWorker,
    untilFinished,
    add: (id: string) => queue.add("payout", { id, account: "ann", cents: 30 }),
    /** Waits for `count` jobs, stops the workers so that their output is complete, and sums up. */
    async outcomeOf(count: number) {
      await untilFinished(count);
      for (const worker of workers) await worker[Symbol.asyncDispose]();
      const results = (await queue.getCompleted()).map((job) =>
        job.returnvalue
      );
      return {
        payments: printed(workers).match(/^paid /gm)?.length ?? 0,
        results: new Set(results).size,
        failures: (await queue.getFailed()).map((job) => job.failedReason),
      };
    },
    async [Symbol.asyncDispose]() {
      for (const worker of workers) await worker[Symbol.asyncDispose]();
      await queue.close();
      await Promise.all([queueServer.stop(), lockServer.stop()]);
    },
  };
}

async function shutDown(worker: Script): Promise<void> {
  worker.kill("SIGTERM");
  assertEquals(await worker.exited, { code: 0, signal: null }, worker.stderr);
}

const PAID_ONCE = { payments: 1, results: 1, failures: [] };

test("a job that is added again is paid once, during the payment and after it", async () => {
  await using site = await startSite();
  await site.add("a");
  await site.add("a");
  site.startWorker(500);
  await site.untilFinished(2);
  await site.add("a");
  assertEquals(await site.outcomeOf(3), PAID_ONCE);
});

test("the job of a worker that is killed before it pays is paid by the next", async () => {
  await using site = await startSite();
  const job = await site.add("a");
  const doomed = await whoPrints([site.startWorker(600_000)], "paying a");
  doomed.kill();
  await doomed.exited;
  // End BullMQ's lease now, and ours only after the next worker has run into it.
  const { queueServer, lockServer } = site;
  const key = String(await lockServer.command("KEYS", "lock:idempotency:*"));
  await lockServer.command("EXPIRE", key, 600);
  await queueServer.command("DEL", `bull:payouts:${job.id}:lock`);
  site.startWorker(0);
  await until("it waits", () => lockServer.command("EXISTS", `{${key}}:line`));
  await lockServer.command("PEXPIRE", key, 1);
  assertEquals(await site.outcomeOf(1), PAID_ONCE);
});

test("a SIGTERM with 200 jobs waiting fails none, and each is paid once", async () => {
  await using site = await startSite();
  for (let i = 0; i < 240; i++) await site.add(`payout-${i}`);
  await shutDown(await whoPrints([site.startWorker(2_000)], "paying"));
  assert(await site.queue.getWaitingCount() >= 200);
  assertEquals(await site.queue.getJobCountByTypes("active", "delayed"), 0);
  site.startWorker(0);
  assertEquals(await site.outcomeOf(240), {
    payments: 240,
    results: 240,
    failures: [],
  });
});

test("a payment that is running at shutdown is stored, and not repeated", async () => {
  await using site = await startSite();
  await site.add("a");
  const worker = site.startWorker(2_000);
  await shutDown(await whoPrints([worker], "paying a"));
  await site.add("a");
  site.startWorker(0);
  assertEquals(await site.outcomeOf(2), PAID_ONCE);
});

test("a changed amount fails its job without a payment or a retry", async () => {
  await using site = await startSite();
  site.startWorker(0);
  await site.add("a");
  await site.untilFinished(1);
  const changed = { id: "a", account: "ann", cents: 31 };
  await site.queue.add("payout", changed, { attempts: 5, backoff: 600_000 });
  const failures = ["IDEMPOTENCY_KEY_REUSED"];
  assertEquals(await site.outcomeOf(2), { ...PAID_ONCE, failures });
});

test("an outage of the lock server postpones a job without using its attempt", async () => {
  await using site = await startSite();
  await site.lockServer.kill();
  const worker = site.startWorker(0);
  const job = await site.add("a");
  await until("the job is postponed", () => job.isDelayed());
  assert(!worker.stderr.includes("paying"), worker.stderr);
  await site.lockServer.restart();
  assertEquals(await site.outcomeOf(1), PAID_ONCE);
});

test(
  "payments that finish during an outage of 45 seconds are not repeated",
  async () => {
    await using site = await startSite();
    await using proxy = await startProxy(site.lockServer.port);
    const LOCKS_URL = `redis://127.0.0.1:${proxy.port}`;
    const ids = [..."abcd"];
    for (const id of ids) await site.add(id);
    const worker = site.startWorker(5_000, { LOCKS_URL });
    for (const id of ids) await whoPrints([worker], `paying ${id}`);
    proxy.refuse(true);
    proxy.cut();
    await sleep(45_000);
    assertEquals(await site.lockServer.command("KEYS", "*:result"), []);
    proxy.refuse(false);
    // A queue on the same server would have missed their acknowledgements, and delivered them again.
    for (const id of ids) await site.add(id);
    assertEquals(await site.outcomeOf(8), {
      payments: 4,
      results: 4,
      failures: [],
    });
  },
  { timeoutMs: 120_000 },
);

test("the jobs of a killed worker show its label, and don't hold up a new job", async () => {
  await using site = await startSite();
  const ids = [..."abcdefgh"]; // one for each slot of a worker
  for (const id of ids) await site.add(id);
  const doomed = site.startWorker(600_000);
  for (const id of ids) await whoPrints([doomed], `paying ${id}`);
  doomed.kill();
  await doomed.exited;
  // Deliver them again now, instead of waiting until BullMQ notices the crash.
  for (const id of [...ids, "new"]) await site.add(id);
  await whoPrints([site.startWorker(0)], "paid new");

  const locks = (args: string[]) => site.lockServer.command(...args);
  const info = await inspectIdempotent(locks, {
    caller: "queue:payouts",
    key: "a",
  });
  assert(info.state === "running", info.state);
  assertMatch(info.lock.label!, new RegExp(` pid ${doomed.pid}$`));
});
