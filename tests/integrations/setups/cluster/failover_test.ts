/** Clients of a Cluster follow a failover to the new master. */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  listLocks,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import { allClusterClients } from "../../../support/redis/cluster_clients.ts";
import {
  meet,
  slotRange,
  startCluster,
  startNode,
} from "../../../support/redis/cluster.ts";
import { isFull, test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

async function openNodeRedis(name: string, urls: readonly string[]) {
  const { createCluster } = await import(name);
  const client = createCluster({ rootNodes: urls.map((url) => ({ url })) });
  client.on("error", () => {});
  await client.connect();
  return { client, close: () => client.disconnect() };
}

async function keysOf(on: LockTarget, pattern: string): Promise<string[]> {
  const keys: string[] = [];
  for await (const { key } of listLocks(on, pattern)) keys.push(key);
  return keys;
}

const glide = allClusterClients.find(({ name }) => name === "glide cluster")!;

for (const fault of ["crashes", "hangs"]) {
  test(
    `a lock is extended, listed and released after its master ${fault}`,
    async () => {
      await using cluster = await startCluster();
      await using replica = await startNode();
      // The third master serves the hash tag `a`.
      const [first, second, former] = cluster.masters;
      const id = String(await former.command("CLUSTER", "MYID"));
      await former.command("CONFIG", "SET", "repl-diskless-sync-delay", 0);
      for (const master of cluster.masters) await meet(replica, master);
      await until(
        "the new node is a replica",
        () => replica.command("CLUSTER", "REPLICATE", id).catch(() => false),
      );
      const all = await Promise.all([
        openNodeRedis("redis4", cluster.urls),
        openNodeRedis("redis5", cluster.urls),
        // GLIDE never switches away from a master that hangs.
        ...fault === "crashes" ? [glide.open(cluster.urls)] : [],
      ]);
      try {
        const locks = await Promise.all(
          all.map(({ client }, i) =>
            acquireLock(client, `${i}:{a}`, { ttl: 600 })
          ),
        );
        await until(
          "the masters know the replica, and it has the locks",
          async () => {
            const nodes = await Promise.all(
              [first, second].map((it) => it.command("CLUSTER", "NODES")),
            );
            return nodes.every((it) => /slave/.test(String(it))) &&
              await replica.command("DBSIZE").catch(() => 0) === all.length;
          },
        );
        if (fault === "hangs") former.freeze();
        else await former.kill();
        await replica.command("CLUSTER", "FAILOVER", "TAKEOVER");
        await Promise.all(locks.map(async (lock, i) => {
          await until(
            "the lock is extended",
            () => lock.extend().then(() => true, () => false),
          );
          assertEquals(await keysOf(all[i].client, `${i}:*`), [lock.key]);
          assert(await lock.release());
        }));
      } finally {
        if (fault === "hangs") former.thaw();
        for (const { close } of all) await close();
      }
    },
    { allowTimers: "commands that got no reply still have their timeouts" },
  );
}

for (const name of isFull ? ["redis", "redis5"] : ["redis"]) {
  test(`${name}: a lock is acquired although its slot is missing from the client's map`, async () => {
    await using cluster = await startCluster();
    const [away, seed] = cluster.masters;
    const { createCluster } = await import(name);
    const client = createCluster({ rootNodes: [{ url: seed.url }] });
    client.on("error", () => {});
    // During a failover, the other masters briefly don't know who serves these slots.
    away.freeze();
    await seed.command("CLUSTER", "DELSLOTS", ...slotRange(0, 5_462));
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
