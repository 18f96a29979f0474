/** A process that ends after it gave up leaves no request, even if that was sent late. */
import { assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { runtimeClients } from "../support/clients.ts";
import { startProxy } from "../support/proxy.ts";
import { startRedis } from "../support/redis_server.ts";
import { test, timersEnd } from "../support/test.ts";

for (const { name, open } of runtimeClients) {
  if (!["ioredis", "redis", "bun"].includes(name)) continue;
  test(`${name}: a request is withdrawn whose script the server did not know`, async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    wire.delayReplies(20);
    await using there = await open(server.url);
    // In one of them, the time is over when the server has asked for the script.
    for (let waitMs = 20; waitMs <= 120; waitMs += 10) {
      const key = `late:${waitMs}`;
      const held = await acquireLock(there.client, key);
      const here = await open(wire.url);
      await server.command("SCRIPT", "FLUSH");
      const options = { waitMs, throwOnFail: false };
      assertEquals(await acquireLock(here.client, key, options), null);
      await here.close();
      const left = await server.command("ZRANGE", `{${key}}:line`, 0, -1);
      assertEquals(left, [], `waitMs: ${waitMs}`);
      await held.release();
    }
    await timersEnd();
  });
}
