/** A client reconnects to a server that lacks a lock which is held. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { allClients } from "../support/clients.ts";
import { GROUP, startGroup } from "../support/redis_sentinel.ts";
import { startRedis } from "../support/redis_server.ts";
import { sentinelClients } from "../support/sentinel_clients.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";

/** The regular renewal is due long after the test. */
const TERMS = { ttl: 600, autoExtend: true };

for (const { name, open } of allClients) {
  if (!/^(io)?redis\d?$/.test(name)) continue;
  test(`${name}: a holder learns of its loss at the reconnect`, async () => {
    await using server = await startRedis();
    await using it = await open(server.url);
    const lost = await acquireLock(it.client, "lost", TERMS);
    const kept = await acquireLock(it.client, "kept", TERMS);
    await server.command("DEL", "lost");
    await server.command("CLIENT", "KILL", "TYPE", "normal");
    await until("it is lost", () => lost.signal.aborted);
    assertEquals(lost.signal.reason.reason, "deleted");
    assert(kept.isAcquired());
    assertEquals([await lost.release(), await kept.release()], [false, true]);
  });
}

for (const { name, open } of sentinelClients) {
  test(`${name}: the same at a failover, and at a reconnect after it`, async () => {
    await using group = await startGroup();
    await using it = await open(group);
    const later = await acquireLock(it.client, "later", TERMS);
    await group.replicated();
    await group.part();
    const first = await acquireLock(it.client, "first", TERMS);
    await group.sentinel.command("SENTINEL", "FAILOVER", GROUP);
    await group.promoted();
    await group.primary.kill();
    await until("the first is lost", () => first.signal.aborted);
    // Sentinel's further news may cause another renewal, a second later. Each leaves 594 s.
    await until(
      "it was not renewed for 3 s",
      () => later.remainingMs < 591_000,
    );
    assert(later.isAcquired());
    await group.replica.command("DEL", "later");
    await group.replica.command("CLIENT", "KILL", "TYPE", "normal");
    await until("the other is lost", () => later.signal.aborted);
    for (const lock of [first, later]) {
      assertEquals(await lock.release(), false);
    }
  });
}
