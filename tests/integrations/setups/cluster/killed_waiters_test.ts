/** A Cluster skips killed waiters, although each master counts only its own subscribers. */
import { assert, assertEquals } from "@std/assert";
import { Redis } from "ioredis";
import process from "node:process";

import { acquireLock, redis } from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../../src/backends/redis/clients/ioredis.ts";
import { generateOwner } from "../../../../src/core/common/owners.ts";
import { untilNotifiable } from "../../../support/notifiable.ts";
import { clusterClients } from "../../../support/redis/cluster_clients.ts";
import { spawnScript } from "../../../support/processes/process.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../../support/redis/cluster.ts";
import { after, before, test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const WAITER = new URL("../../../support/programs/waiter.ts", import.meta.url);
const PATIENT = { ttl: 30, waitMs: 25_000, localTurns: 0 } as const;
/** Less than a lease, because a killed waiter must not hold up the queue for that long. */
const LIMIT_MS = 20_000;

let cluster: RedisCluster;
before(async () => void (cluster = await startCluster()));
after(() => cluster.stop());

/** Leave out clients that poll, because their killed waiters can hold up the queue for a lease. */
const notified = clusterClients.filter(({ isNotified }) => isNotified);

const runs = notified.map(({ name, open }) =>
  [
    `${name}: a waiter gets the lock after those ahead of it are killed`,
    async () => {
      await using it = await open(cluster.urls);
      const key = `dead:${name}`;
      const dying = await Promise.all([1, 2].map(async () => {
        const script = spawnScript(WAITER, [name, ...cluster.urls]);
        await script.next("ready");
        return script;
      }));
      const holder = await acquireLock(it.client, key);
      for (const [i, script] of dying.entries()) {
        script.send({ do: "acquire", id: "it", key, options: PATIENT });
        await untilNotifiable({ on: it.client }, key, i + 1);
      }
      const next = acquireLock(it.client, key, PATIENT);
      await untilNotifiable({ on: it.client }, key, 3);
      for (const script of dying) {
        script.kill();
        await script.exited;
      }
      const releasedAt = performance.now();
      assertEquals(await holder.release(), true);
      const lock = await next;
      const tookMs = performance.now() - releasedAt;
      if (process.env.LINE_DELAYS) {
        const summary = `two killed waiters (${name}): ${
          Math.round(tookMs)
        } ms`;
        process.stderr.write(`DELAY ${summary}\n`);
      }
      assert(
        tookMs < LIMIT_MS,
        `skipping two killed waiters took ${tookMs} ms`,
      );
      assertEquals(await lock.release(), true);
      await untilNotifiable({ on: it.client }, key, 0);
    },
  ] as const
);

test.sideBySide(
  runs,
  () => timersEnd(),
);

test("a waiter that isn't subscribed at its key's master gets neither the lock nor a notification", async () => {
  const [{ open }] = clusterClients;
  await using it = await open(cluster.urls);
  const on = redis(it.client as IoredisClient);
  const key = "passed over at one";
  const channel = `lock:inbox:${generateOwner().slice(0, 16)}*`;
  const inbox = channel.slice("lock:inbox:".length);
  const [hold, first, second] = [undefined, inbox, undefined].map((inbox) => ({
    key,
    owner: generateOwner(undefined, inbox),
    ttlMs: 30_000,
    fencing: false,
  }));
  assert((await on.tryAcquire(hold)).granted);
  // Imitate a waiter that has lost only its connection to the master of the key.
  const replies = await Promise.allSettled(
    cluster.masters.map((master) => master.command("GET", key)),
  );
  const home = replies.findIndex(({ status }) => status === "fulfilled");
  const [elsewhere] = cluster.masters.filter((_, i) => i !== home);
  const subscriber = new Redis(elsewhere.url);
  const messages: string[] = [];
  subscriber.on("message", (_channel, message) => messages.push(message));
  await subscriber.subscribe(channel);
  await on.queue!.enqueue([first]);
  await on.queue!.enqueue([second]);
  assertEquals((await on.queue!.release(hold, undefined)).verdict, "done");
  assertEquals((await on.inquire!(second)).verdict, "done");
  // This message arrives after any notification that was published earlier.
  await cluster.masters[home].command("PUBLISH", channel, "the end");
  await until("the last message arrives", () => messages.includes("the end"));
  assertEquals(messages, ["the end"], "two waiters were granted the lock");
  assertEquals(await on.release(second), "done");
  subscriber.disconnect();
});
