/** A client reconnects to a server that lacks a lock which is held. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { allClients } from "../support/clients.ts";
import { startRedis } from "../support/redis_server.ts";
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
