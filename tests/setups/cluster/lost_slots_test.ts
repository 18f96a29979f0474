/** A node-redis Cluster client that learned who has which slots during a failover. */
import { assertEquals } from "@std/assert";

import { withLock } from "@dreamer/utils/lock";
import { slotRange, startCluster } from "../../support/redis_cluster.ts";
import { isFull, test } from "../../support/test.ts";

for (const name of isFull ? ["redis", "redis5"] : ["redis"]) {
  test(`${name}: a lock whose slot the client has lost is acquired`, async () => {
    await using cluster = await startCluster();
    const [away, asked] = cluster.masters;
    const { createCluster } = await import(name);
    const client = createCluster({ rootNodes: [{ url: asked.url }] });
    client.on("error", () => {});
    // For a moment in each failover, the others don't know who has its slots.
    away.freeze();
    await asked.command("CLUSTER", "DELSLOTS", ...slotRange(0, 5_462));
    await client.connect();
    away.thaw();
    try {
      // `b` has slot 3300.
      const options = { waitMs: 10_000 };
      assertEquals(await withLock(client, "b", () => "held", options), "held");
    } finally {
      await client.disconnect();
    }
  });
}
