/**
 * A process replaces its request when it begins or ceases to poll, or wants another lease. The
 * next primary has missed that, and has granted the lock to the former request.
 */
import { assertEquals } from "@std/assert";

import { type IoredisClient, redis } from "@dreamer/utils/lock";
import { drawOwner } from "../../src/core/common/owners.ts";
import { leaseDigits } from "../../src/core/common/owner_lease.ts";
import { clients } from "../support/clients.ts";
import { startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";

function requestOf(inbox?: string) {
  const lease = leaseDigits(600_000, false);
  const owner = drawOwner(undefined, inbox, false, 0, lease);
  return { key: "k", owner, ttlMs: 600_000, fencing: false };
}

for (const isHeld of [false, true]) {
  const when = isHeld ? "with the lock that took it over" : "at the reconnect";
  test(`the grant to a replaced request is released ${when}`, async () => {
    await using server = await startRedis();
    await using it = await clients[0].open(server.url);
    const backend = redis(it.client as IoredisClient);
    const former = requestOf("a1b2*");
    const next = { ...requestOf(), replaces: former };
    if (!isHeld) await server.command("SET", "k", "somebody", "EX", 600);
    await backend.queue!.enqueue([former]);
    const [answer] = await backend.queue!.enqueue([next]);
    assertEquals("granted" in answer && answer.granted, isHeld);

    await server.command("FLUSHALL");
    await server.command("SET", "k", former.owner, "EX", 600);
    const isBack = new Promise<void>((done) => backend.onReconnect!(done));
    await server.command("CLIENT", "KILL", "TYPE", "normal");
    await isBack;
    if (isHeld) {
      // It keeps others out until the holder has stopped.
      await backend.discarded!();
      assertEquals(await server.command("GET", "k"), former.owner);
      assertEquals(await backend.release(next), "taken");
    }
    await until("it is free", async () => !await server.command("GET", "k"));
  });
}
