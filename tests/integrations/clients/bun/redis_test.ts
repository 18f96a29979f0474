/** Faults that Bun's own Redis client handles differently from other clients. */
import { acquireLock } from "@dreamer/utils/lock";
import { subscriptionFaults } from "../../../api/contracts/subscription_faults.ts";
import { allClients } from "../../../support/redis/clients.ts";
import {
  acquireSome,
  releaseEach,
  untilFree,
} from "../../../support/scenarios/lock_samples.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const kinds = allClients.filter(({ name }) => name === "bun");

// The client has no event for reconnects, but a waiter notices the outage.
for (const { name, open } of kinds) {
  test(`${name}: locks that an older snapshot brings back are released if a call is waiting`, async () => {
    await using server = await startRedis();
    await using it = await open(server.url);
    const busy = await acquireLock(it.client, "busy", { ttl: 600 });
    const options = { ttl: 600, waitMs: 600_000 };
    const waiting = acquireLock(it.client, "busy", options);
    await until(
      "the waiter is queued",
      async () => await server.command("EXISTS", "{busy}:line"),
    );
    const locks = await acquireSome([it]);
    await server.command("SAVE");
    await releaseEach(locks);
    await server.kill();
    // Keep the server down for long enough that the client notices.
    await new Promise((go) => setTimeout(go, 300));
    await server.restart();
    await untilFree(server, locks);
    await busy.release();
    await (await waiting).release();
  });
}

subscriptionFaults(kinds);
