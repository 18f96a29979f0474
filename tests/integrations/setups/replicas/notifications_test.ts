/**
 * A managed failover can keep connections open, which leaves processes subscribed on a server that
 * is now a replica. They receive the primary's messages, but the primary doesn't count them.
 */
import { assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import { CHANNEL_PREFIX } from "../../../../src/backends/shared/subscription.ts";
import { claimOf, direct } from "../../../support/redis/direct.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

test("a waiter that is subscribed on a replica is skipped, and not notified of a grant", async () => {
  await using primary = await startRedis({
    args: ["--repl-diskless-sync-delay", "0"],
  });
  await using replica = await startRedis({
    args: ["--replicaof", "127.0.0.1", `${primary.port}`],
  });
  const subscriber = new Redis(replica.url);
  try {
    const inbox = "f39c4d5db88d1635";
    const received: string[] = [];
    subscriber.on("message", (_, message) => received.push(message));
    await subscriber.subscribe(CHANNEL_PREFIX + inbox);
    const backend = direct(primary);
    const kinds = { plain: [0, false], fenced: [0, true], shared: [2, false] };
    for (const [key, [permits, fencing]] of Object.entries(kinds)) {
      const holder = claimOf(key);
      await backend.tryAcquire(holder);
      const waiters = [1, 2].map(() => ({
        ...claimOf(key, Number(permits), inbox),
        fencing: Boolean(fencing),
      }));
      await backend.queue.enqueue(waiters);
      assertEquals(await backend.release(holder), "done");
      assertEquals(await primary.command("EXISTS", key), 0, key);
    }
    // This message arrives after any notification that was published earlier.
    await until("a message from the primary arrives", async () => {
      await primary.command("PUBLISH", CHANNEL_PREFIX + inbox, "last");
      return received.includes("last");
    });
    assertEquals(received.filter((message) => message !== "last"), []);
  } finally {
    subscriber.disconnect();
  }
});
