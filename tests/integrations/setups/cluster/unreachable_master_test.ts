/** One master of a Cluster is unreachable. Locks keep working on the others and on its replica. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, releaseAll } from "@dreamer/utils/lock";
import { slotOf } from "../../../../src/backends/redis/clients/slots.ts";
import { untilNotifiable, untilWaiting } from "../../../support/notifiable.ts";
import { clusterClients } from "../../../support/redis/cluster_clients.ts";
import {
  meet,
  type RedisCluster,
  startCluster,
  startNode,
} from "../../../support/redis/cluster.ts";
import { after, before, isFull, test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const LATE = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

/** Hash tags that the first and the last master serve. */
const [HEALTHY, HANGING] = ["{b}", "{a}"];

let cluster: RedisCluster;
before(async () => {
  cluster = await startCluster();
  await cluster.command("CONFIG", "SET", "cluster-require-full-coverage", "no");
});
after(() => cluster.stop());

const masterOf = (key: string) => ({
  command: (...words: (string | number)[]) => cluster.commandFor(key, ...words),
});

test(
  "while one master hangs, locks on the others are renewed and their waiters are served",
  async () => {
    // Leave out @db/redis, whose Cluster client sends one command at a time.
    const kinds = clusterClients.filter(({ name }) => !/^deno/.test(name));
    const all = await Promise.all(kinds.map(({ open }) => open(cluster.urls)));
    const [healthy, , hanging] = cluster.masters;
    try {
      const runs = await Promise.all(all.map(async ({ client }, i) => {
        const hold = (tag: string) =>
          acquireLock(client, `held:${i}:${tag}`, {
            ttl: 10,
            autoExtend: true,
          });
        const [lock] = await Promise.all([HEALTHY, HANGING].map(hold));
        const keys = [HEALTHY, HANGING].map((tag) => `wanted:${i}:${tag}`);
        for (const key of keys) {
          await cluster.commandFor(key, "SET", key, "old");
        }
        const waits = keys.map((key) =>
          acquireLock(client, key, { waitMs: 40_000 }).catch((error) => error)
        );
        for (const key of keys) {
          await untilWaiting(kinds[i], { on: client }, key);
        }
        return { lock, key: keys[0], waiting: waits[0] };
      }));
      hanging.freeze();
      await Promise.all(runs.map(async ({ lock, key, waiting }) => {
        let leastMs = Infinity;
        await until("the lock is renewed or lost", () => {
          const { remainingMs } = lock;
          leastMs = Math.min(leastMs, remainingMs);
          return remainingMs === 0 || remainingMs > leastMs + 1_000;
        });
        lock.assertHeld();
        // DEL sends no notification, so the waiter has to poll.
        await healthy.command("DEL", key);
        assertEquals((await waiting).isAcquired?.(), true);
      }));
    } finally {
      hanging.thaw();
      await Promise.allSettled(
        all.map(({ client }) => releaseAll(client, { force: true })),
      );
      await Promise.all(all.map((it) => it.close()));
    }
  },
  LATE,
);

test("a new client's call to a healthy master does not wait for its calls to a master that hangs", async () => {
  await using it = await clusterClients[0].open(cluster.urls);
  const hanging = cluster.masters[2];
  hanging.freeze();
  try {
    for (let i = 0; i < 100; i++) {
      acquireLock(it.client, `first:${i}:${HANGING}`).catch(() => {});
    }
    assert(await (await acquireLock(it.client, `first:${HEALTHY}`)).release());
  } finally {
    hanging.thaw();
    await releaseAll(it.client, { force: true });
  }
});

for (const name of isFull ? ["redis", "redis5", "redis4"] : ["redis"]) {
  test(
    `${name}: a waiter is skipped once its client gives up reconnecting to the lock's master`,
    async () => {
      const { createCluster } = await import(name) as typeof import("redis");
      const client = createCluster({
        rootNodes: cluster.urls.map((url) => ({ url })),
        defaults: { socket: { reconnectStrategy: false } },
      });
      client.on("error", () => {});
      await client.connect();
      await using other = await clusterClients[0].open(cluster.urls);
      const key = `gave-up:${name}`;
      const send = (...words: string[]) => cluster.commandFor(key, ...words);
      const end = new AbortController();
      try {
        const holder = await acquireLock(other.client, key);
        const options = { waitMs: Infinity, signal: end.signal };
        acquireLock(client, key, options).catch(() => {});
        await untilNotifiable(masterOf(key), key);
        const node = await client.nodeClient(client.slots[slotOf(key)].master);
        await send("CLIENT", "KILL", "ID", String(await node.clientId()));
        await until(
          "the subscription on that master has ended",
          async () => String(await send("PUBSUB", "CHANNELS", "lock:*")) === "",
        );
        assert(await holder.release());
        assertEquals(await send("EXISTS", key), 0);
      } finally {
        end.abort();
        // disconnect() would throw for the node that is already closed.
        for (const { client: node } of client.masters) {
          if (node?.isOpen) await node.disconnect();
        }
        await (async () => await client.disconnect())().catch(() => {});
      }
    },
    LATE,
  );
}

test(
  "clients switch from a hanging master to its promoted replica, and repeat the releases that it missed",
  async () => {
    await using own = await startCluster();
    await using replica = await startNode();
    const [first, second, hanging] = own.masters;
    const id = String(await hanging.command("CLUSTER", "MYID"));
    await hanging.command("CONFIG", "SET", "repl-diskless-sync-delay", 0);
    for (const master of own.masters) await meet(replica, master);
    await until(
      "the new node is a replica",
      () => replica.command("CLUSTER", "REPLICATE", id).catch(() => false),
    );
    const kinds = clusterClients.filter(({ isNotified }) => isNotified);
    const all = await Promise.all(kinds.map(({ open }) => open(own.urls)));
    try {
      const locks = await Promise.all(
        all.map(({ client }, i) =>
          acquireLock(client, `${i}:${HANGING}`, { ttl: 600 })
        ),
      );
      const missed = await Promise.all(
        all.map(({ client }, i) =>
          acquireLock(client, `missed:${i}:${HANGING}`, { ttl: 600 })
        ),
      );
      await until(
        "the masters know the replica, and it has the locks",
        async () => {
          const nodes = [first, second].map((it) =>
            it.command("CLUSTER", "NODES")
          );
          const isKnown = (await Promise.all(nodes)).every((it) =>
            /slave/.test(String(it))
          );
          return isKnown &&
            await replica.command("DBSIZE").catch(() => 0) === 2 * all.length;
        },
      );
      await replica.command("CONFIG", "SET", "masterauth", "wrong");
      await hanging.command("CLIENT", "KILL", "TYPE", "replica");
      for (const lock of missed) assert(await lock.release());
      assertEquals(await replica.command("DBSIZE"), 2 * all.length);
      hanging.freeze();
      await replica.command("CLUSTER", "FAILOVER", "TAKEOVER");
      for (const lock of locks) {
        await until(
          "the lock is extended",
          () => lock.extend().then(() => true, () => false),
        );
        assert(await lock.release());
      }
      for (const [i, { client }] of all.entries()) {
        await until(
          "the lock whose release was missed is free",
          () => acquireLock(client, missed[i].key, { throwOnFail: false }),
        );
      }
    } finally {
      hanging.thaw();
      await Promise.all(all.map((it) => it.close()));
    }
  },
  { allowTimers: "the library watches for resent commands for a few seconds" },
);
