/** Runs the contracts on a Cluster of three masters, through each Cluster client. */
import { assert, assertEquals } from "@std/assert";

import { Cluster } from "ioredis";

import {
  acquireLock,
  inspectLock,
  listLocks,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import { sameAsTheLast } from "../../../support/redis/clients.ts";
import { clusterClients } from "../../../support/redis/cluster_clients.ts";
import { keysLeft } from "../../../support/redis/keys_left.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../../support/redis/cluster.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { after, before, test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { lockContract } from "../../../api/contracts/lock.ts";
import { onceContract } from "../../../api/contracts/once.ts";
import { waitContract } from "../../../api/contracts/wait.ts";
import { twoClients } from "../../../api/contracts/wait_worlds.ts";

let cluster: RedisCluster;
before(async () => void (cluster = await startCluster()));
after(async () => {
  await cluster.stop();
  await timersEnd();
});

/** The Cluster client of node-redis doesn't report that it was closed. */
const PATIENT = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

for (const { name, isNotified, open } of clusterClients) {
  lockContract(name, async () => {
    const { client, close } = await open(cluster.urls);
    return {
      on: client,
      pass: sleep,
      keysLeft: () => keysLeft(cluster),
      [Symbol.asyncDispose]: close,
    };
  });

  waitContract(
    name,
    isNotified ? "notified" : "polling",
    () => twoClients(() => open(cluster.urls), cluster.commandFor),
  );

  onceContract(
    name,
    () => twoClients(() => open(cluster.urls), cluster.commandFor),
  );

  test(`${name}: every legal key can be locked and waited for`, async () => {
    await using it = await open(cluster.urls);
    const keys = [
      "plain",
      "{tag}x",
      "a{b}c}",
      "a}b",
      "{}x",
      "x{",
      "}{",
      "{}",
      "tag",
      "{tag}",
    ];
    await Promise.all(keys.map(async (key) => {
      const lock = await acquireLock(it.client, key, { fencing: true });
      const next = acquireLock(it.client, key, {
        waitMs: 10_000,
        fencing: true,
      });
      await until("another attempt is refused", async () => {
        const third = await acquireLock(it.client, key, { throwOnFail: false });
        return third === null;
      });
      assertEquals(await lock.release(), true);
      const second = await next;
      assert(second.fencingToken! > lock.fencingToken!);
      assertEquals(await second.release(), true);
    }));
    const left = await keysLeft(cluster);
    // Otherwise one leftover key would also fail every test of the next client.
    await cluster.command("FLUSHALL");
    assertEquals(left, 0, "keys other than fences are left");
  }, PATIENT);

  test(
    `${name}: concurrent calls for one key share their request`,
    async () => {
      await using it = await open(cluster.urls);
      const key = `together:${name}`;
      const options = {
        waitMs: 10_000,
        localTurns: 0,
        throwOnFail: true as const,
      };
      const untilQueueHas = (count: number) =>
        until(
          `the queue has ${count} waiter(s)`,
          async () =>
            await cluster.commandFor(key, "ZCARD", `{${key}}:line`) === count,
        );
      const holder = await acquireLock(it.client, key);
      const first = acquireLock(it.client, key, options);
      await untilQueueHas(1);
      await cluster.command("CONFIG", "RESETSTAT");
      const others = Array.from(
        { length: 50 },
        () => acquireLock(it.client, key, options),
      );
      await untilQueueHas(51);
      const stats = await cluster.commandFor(key, "INFO", "commandstats");
      const [, calls] = /cmdstat_eval(?:sha)?:calls=(\d+)/.exec(String(stats))!;
      assert(Number(calls) < 10, `${calls} scripts`);
      await holder.release();
      for (const next of [first, ...others]) await (await next).release();
    },
    PATIENT,
  );

  test(`${name}: listLocks() finds the locks on every master`, async () => {
    await using it = await open(cluster.urls);
    const keys = Array.from({ length: 30 }, (_, i) => `list:${name}:${i}`);
    const locks = await Promise.all(
      keys.map((key) => acquireLock(it.client, key)),
    );
    const found: string[] = [];
    for await (const { key } of listLocks(it.client, `list:${name}:*`)) {
      found.push(key);
    }
    assertEquals(found.sort(), keys.sort());
    await Promise.all(locks.map((lock) => lock.release()));
  }, PATIENT);

  test(
    `${name}: keys of several slots are acquired together, or not at all`,
    async () => {
      await using it = await open(cluster.urls);
      const keys = ["slot:a", "slot:b", "slot:c"];
      const other = await acquireLock(it.client, "slot:c");
      const options = { throwOnFail: false } as const;
      assertEquals(await acquireLock(it.client, keys, options), null);
      const both = acquireLock(it.client, keys, { waitMs: 10_000 });
      await other.release();
      const lock = await both;
      assertEquals(lock.keys, keys);
      assertEquals(await lock.release(), true);
    },
    PATIENT,
  );

  test(`${name}: keys of one slot are acquired in one script`, async () => {
    await using it = await open(cluster.urls);
    const [first, second] = [1, 2].map((nth) => `{slot:${name}}:${nth}`);
    const keys = [first, second];
    const scripts = async () => {
      const stats = await cluster.commandFor(first, "INFO", "commandstats");
      let sum = 0;
      for (const [, calls] of String(stats).matchAll(/eval\w*:calls=(\d+)/g)) {
        sum += Number(calls);
      }
      return sum;
    };
    const options = { ttl: 10, fencing: true } as const;
    // A client's first attempt uses another script, which also checks the permissions.
    await (await acquireLock(it.client, keys, options)).release();
    const before = await acquireLock(it.client, keys, options);
    assertEquals(await before.release(), true);
    // By now, the master has cached every script.
    const count = await scripts();
    const lock = await acquireLock(it.client, keys, options);
    assertEquals(await scripts(), count + 1);
    assert(lock.fencingToken! > before.fencingToken!);
    assertEquals(lock.keys, keys);
    assertEquals(await lock.release(), true);

    const other = await acquireLock(it.client, second);
    const refused = { ...options, throwOnFail: false } as const;
    assertEquals(await acquireLock(it.client, keys, refused), null);
    assertEquals(await cluster.commandFor(first, "EXISTS", first), 0);
    const both = acquireLock(it.client, keys, { ...options, waitMs: 10_000 });
    await until(
      "the waiter is queued",
      async () => (await inspectLock(it.client, second)).waiting === 1,
    );
    assertEquals(await other.release(), true);
    assertEquals(await (await both).release(), true);
  }, PATIENT);
}

test(
  "ioredis Cluster: a resent release is not reported as a loss",
  async () => {
    const client = new Cluster([cluster.urls[0]]);
    client.on("error", () => {});
    await (await acquireLock(client, "again")).release();
    const value = await withLock(client, "again", () => {
      // Drop the replies to all further commands.
      for (const { stream } of client.nodes("master")) {
        stream?.removeAllListeners("data");
      }
      void until(
        "the server has run the release",
        async () => await cluster.commandFor("again", "EXISTS", "again") === 0,
      ).then(() => {
        for (const { stream } of client.nodes("master")) stream?.destroy();
      });
      return "done";
    });
    assertEquals(value, "done");
    client.disconnect();
  },
  PATIENT,
);

for (const kind of ["ioredis", "redis"]) {
  test(
    `${kind}: fencing, waiting and several keys work with a keyPrefix`,
    async () => {
      const open = async (): Promise<[LockTarget, () => unknown]> => {
        if (kind === "ioredis") {
          const client = new Cluster([cluster.urls[0]], { keyPrefix: "app:" });
          client.on("error", () => {});
          return [client, () => client.disconnect()];
        }
        const { createCluster } = await import("redis");
        const client = createCluster({
          ...sameAsTheLast,
          keyPrefix: "app:",
          rootNodes: cluster.urls.map((url) => ({ url })),
        });
        client.on("error", () => {});
        await client.connect();
        return [client as unknown as LockTarget, () => client.destroy()];
      };
      const [on, close] = await open();
      for (const key of ["job", "{job}:1", "job:2"]) {
        const options = { ttl: 10, fencing: true } as const;
        const lock = await acquireLock(on, key, options);
        assert(lock.fencingToken !== undefined);
        const next = acquireLock(on, key, { ...options, waitMs: 10_000 });
        assertEquals(await lock.release(), true);
        assertEquals(await (await next).release(), true);
        const plain = await acquireLock(on, key);
        assertEquals(await plain.release(), true);
      }
      // These keys share a slot only without the prefix.
      const both = await acquireLock(on, ["alike", "{alike}"], { waitMs: 500 });
      assertEquals(await both.release(), true);
      await close();
    },
    PATIENT,
  );
}

test(
  "ioredis Cluster: scripts reach their keys despite the auto-pipelining of older versions",
  async () => {
    const client = new Cluster([cluster.urls[0]], {
      enableAutoPipelining: true,
    });
    // Before version 5.11, ioredis groups scripts by their first argument, which is not a key, and
    // rejects a group whose keys belong to different masters.
    const refuse = () => Promise.reject(new Error("All keys should belong …"));
    Object.assign(client, { eval: refuse, evalsha: refuse });
    try {
      const keys = Array.from({ length: 20 }, (_, i) => `gathered:${i % 10}`);
      await Promise.all(
        keys.map((key) =>
          withLock(client, key, (lock) => lock.extend(20), {
            waitMs: 10_000,
            fencing: true,
          })
        ),
      );
      for (const key of keys) {
        assertEquals(await cluster.commandFor(key, "EXISTS", key), 0);
      }
    } finally {
      client.disconnect();
    }
    await cluster.command("FLUSHALL");
  },
  PATIENT,
);
