/**
 * Cluster clients that read from replicas follow a failover, although the former master doesn't
 * redirect their scripts.
 */
import { assertEquals } from "@std/assert";

import { acquireLock, type LockTarget } from "@dreamer/utils/lock";
import { documentedUser } from "../../../support/redis/documented_user.ts";
import {
  meet,
  slotRange,
  startCluster,
  startNode,
} from "../../../support/redis/cluster.ts";
import type { RedisServer } from "../../../support/redis/server.ts";
import { after, before, isFull, test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

let master: RedisServer;
let replica: RedisServer;

before(async () => {
  [master, replica] = await Promise.all([startNode(), startNode()]);
  for (const node of [master, replica]) await addUser(node);
  await master.command("CLUSTER", "ADDSLOTS", ...slotRange());
  await meet(replica, master);
  const id = String(await master.command("CLUSTER", "MYID"));
  await until(
    "the new node is a replica",
    () => replica.command("CLUSTER", "REPLICATE", id).catch(() => false),
  );
  await settled();
});
after(() => Promise.all([master.stop(), replica.stop()]));

async function addUser(node: RedisServer): Promise<void> {
  for (const words of documentedUser()) await node.command(...words);
  await node.command("ACL", "SETUSER", "locks", "+readonly");
}

/** Resolves once both nodes list the master first and the replica second. */
function settled(): Promise<void> {
  const both = new RegExp(`,${master.port},.*,${replica.port},`);
  return until("both nodes agree on their roles", async () => {
    // A replica is not listed before it has replicated something.
    await master.command("SET", "written", "").catch(() => {});
    const link = String(await replica.command("INFO", "replication"));
    for (const node of [master, replica]) {
      const state = String(await node.command("CLUSTER", "INFO"));
      if (!state.includes("cluster_state:ok")) return false;
      if (!both.test(String(await node.command("CLUSTER", "SLOTS")))) {
        return false;
      }
    }
    return link.includes("master_link_status:up");
  });
}

async function failOver(): Promise<void> {
  await master.command("SET", "written", "");
  await until(
    "the replica has caught up",
    async () => await master.command("WAIT", 1, 100) === 1,
  );
  // TAKEOVER needs no votes, which a node refuses to give soon after a failover.
  await replica.command("CLUSTER", "FAILOVER", "TAKEOVER");
  [master, replica] = [replica, master];
  await settled();
}

const credentials = { username: "locks", password: "password" };

async function openNodeRedis(name: string, url = master.url) {
  const { createCluster } = await import(name);
  const client = createCluster({
    rootNodes: [{ url }],
    defaults: credentials,
    useReplicas: true,
    // Version 6 would reload its slots by itself after 5 seconds, and hide a fault in the library.
    topologyRefreshOnReconnectionAttemptStrategy: false,
  });
  client.on("error", () => {});
  await client.connect();
  return { client: client as LockTarget, close: () => client.disconnect() };
}

async function openGlide(requestTimeout: number) {
  const { GlideClusterClient, Logger } = await import("@valkey/valkey-glide");
  Logger.setLoggerConfig("off");
  const client = await GlideClusterClient.createClient({
    addresses: [{ host: master.host, port: master.port }],
    credentials,
    readFrom: "preferReplica",
    requestTimeout,
    advancedConfiguration: { connectionTimeout: 30_000 },
  });
  return { client, close: () => client.close() };
}

for (const name of isFull ? ["redis", "redis5", "redis4"] : ["redis"]) {
  test(`${name}: a lock is extended after a failover and a failback`, async () => {
    const { client, close } = await openNodeRedis(name);
    try {
      const lock = await acquireLock(client, `lock:${name}`, { ttl: 600 });
      for (let i = 0; i < 2; i++) {
        await failOver();
        await lock.extend();
      }
      assertEquals(await lock.release(), true);
    } finally {
      await close();
    }
  });
}

for (const timeoutMs of isFull ? [500, 30_000] : []) {
  test(`GLIDE, timeout ${timeoutMs} ms: a lock is extended after a failover`, async () => {
    const { client, close } = await openGlide(timeoutMs);
    try {
      const lock = await acquireLock(client, `lock:${timeoutMs}`, { ttl: 600 });
      await failOver();
      // GLIDE looks for new masters by itself, but only once a minute.
      await until(
        "the lock is extended",
        () => lock.extend().then(() => true, () => false),
        10_000,
      );
      assertEquals(await lock.release(), true);
    } finally {
      close();
    }
  });
}

test("redis: an idle client finds the new master after the former one is killed", async () => {
  // This needs other masters, which can redirect the client.
  await using cluster = await startCluster();
  await using next = await startNode();
  const [former, ...others] = cluster.masters;
  for (const node of [...cluster.masters, next]) {
    await addUser(node);
  }
  for (const node of cluster.masters) await meet(next, node);
  const id = String(await former.command("CLUSTER", "MYID"));
  await until(
    "the new node is a replica",
    () => next.command("CLUSTER", "REPLICATE", id).catch(() => false),
  );
  const { client, close } = await openNodeRedis("redis", former.url);
  const state = client as unknown as {
    slots: { master: { port: number; client: { isReady: boolean } } }[];
  };
  const known = state.slots[0].master;
  try {
    await (await acquireLock(client, "lock:{b}:earlier")).release();
    await until(
      "the replica is connected to its master",
      async () => /link_status:up/.test(`${await next.command("INFO")}`),
    );
    for (const node of cluster.masters) {
      await until(
        "the master knows the replica",
        async () => /slave/.test(`${await node.command("CLUSTER", "NODES")}`),
      );
    }
    await next.command("CLUSTER", "FAILOVER", "TAKEOVER");
    const inOrder = new RegExp(`,${next.port},.*,${former.port},`);
    for (const node of [next, ...others]) {
      await until("the node knows about the failover", async () => {
        await next.command("SET", "{b}", "").catch(() => {});
        const slots = String(await node.command("CLUSTER", "SLOTS"));
        const state = String(await node.command("CLUSTER", "INFO"));
        return inOrder.test(slots) && state.includes("cluster_state:ok");
      });
    }
    await former.kill();
    await until(
      "the client has noticed the broken connection",
      () => !known.client.isReady,
    );
    // This attempt gets stuck in the client's command queue for the former master.
    await acquireLock(client, "lock:{b}:first", { ttl: 2 }).catch(() => {});
    await until(
      "the client knows the new master",
      () => state.slots[0]?.master.port === next.port,
    );
    assertEquals(await (await acquireLock(client, "lock:{b}")).release(), true);
  } finally {
    await close();
  }
});
