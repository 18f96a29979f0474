/**
 * With `replicas`, a lock is granted only once replicas have confirmed it. The replica in these
 * tests is healthy, paused, slow, or promoted without the clients' knowledge.
 */
import {
  assert,
  assertEquals,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  LockBackendError,
  LockError,
  LockReplicationError,
  type LockTarget,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { clients } from "../../../support/redis/clients.ts";
import { clusterClients } from "../../../support/redis/cluster_clients.ts";
import { startProxy } from "../../../support/network/proxy.ts";
import { startCluster } from "../../../support/redis/cluster.ts";
import {
  GROUP,
  type RedisGroup,
  startGroup,
} from "../../../support/redis/sentinel.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { sentinelClients } from "../../../support/redis/sentinel_clients.ts";
import { test, timersEnd } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const scenarios: [name: string, fn: () => Promise<void>][] = [];
let shared: Promise<RedisGroup> | undefined;
const group = () => shared ??= startGroup();

/** Whether a client can send WAIT after a write on the same connection. */
const canSendWait = ({ name }: { name: string }) =>
  /^(io)?redis(?!3)/.test(name);

/** The clients that can send WAIT, connected directly or through a Sentinel. */
const ways = [
  ...clients.filter(canSendWait).map(({ name, open }) => ({
    name,
    open: ({ primary }: RedisGroup) => open(primary.url),
  })),
  ...sentinelClients,
];

/** Requires more replicas than can confirm the lock, and returns the resulting error. */
async function notReplicated(
  on: LockTarget,
  key: string,
  replicas: number,
): Promise<LockReplicationError> {
  const options = { ttl: 9, replicas, throwOnFail: false } as const;
  const error = await assertRejects(
    () => acquireLock(on, key, options),
    LockReplicationError,
  );
  assert(error instanceof LockBackendError && error instanceof LockError);
  assertEquals(error.code, "LOCK_NOT_REPLICATED");
  assertEquals([error.key, error.replicas], [key, replicas]);
  const what = `${error.confirmed} of ${replicas} replicas confirmed it`;
  assertEquals(error.message, `Cannot acquire "${key}": ${what} in 1000 ms`);
  return error;
}

for (const { name, open } of ways) {
  scenarios.push([
    `${name}: a lock is granted once a replica has it`,
    async () => {
      const there = await group();
      const { primary, replica } = there;
      await using it = await open(there);
      const on = it.client;
      const key = `replicas:${name}`;
      const options = { ttl: 15, replicas: 1, waitMs: 25_000 };
      const lock = await acquireLock(on, key, options);
      assertEquals(await replica.command("GET", key), lock.owner);
      // The same applies to a waiter, and to a lock on two keys.
      const next = withLock(on, key, async (lock) => {
        assertEquals(await replica.command("GET", key), lock.owner);
        lock.assertHeld();
        return "done";
      }, options);
      await until(
        "the waiter is queued",
        async () => await primary.command("ZCARD", `{${key}}:line`) === 1,
      );
      assertEquals(await lock.release(), true);
      assertEquals(await next, "done");
      const keys = [`${key}:1`, `${key}:2`];
      const both = await acquireLock(on, keys, options);
      assertEquals(await replica.command("EXISTS", ...keys), 2);
      assertEquals(await both.release(), true);

      // Both attempts require more replicas than exist. One is aborted, and the other fails.
      const ending = new AbortController();
      const { signal } = ending;
      const patient = { ttl: 600, replicas: 2, waitMs: 200_000, signal };
      const ended = acquireLock(on, keys[0], patient).catch((error) => error);
      await until(
        "the primary has the first key",
        () => primary.command("EXISTS", keys[0]),
      );
      const refused = notReplicated(on, key, 2);
      // The second key exists for only a second, which a busy machine can miss.
      let isOver = false;
      refused.catch(() => {}).then(() => isOver = true);
      await until(
        "the second attempt has reached the primary",
        async () => isOver || await primary.command("EXISTS", key),
      );
      ending.abort("enough");
      assertStrictEquals(await ended, "enough");
      // The key must be gone already, because the process may exit right after the abort.
      assertEquals(await primary.command("EXISTS", keys[0]), 0);
      assertEquals((await refused).confirmed, 1);
      assertEquals(await primary.command("EXISTS", key, keys[0]), 0);
    },
  ]);
}

scenarios.push([
  "no lock is granted while the only replica is paused",
  async () => {
    await using own = await startGroup();
    own.replica.freeze();
    await Promise.all(
      clients.filter(canSendWait).map(async ({ name, open }) => {
        if (/[45]$/.test(name)) return;
        await using wire = await startProxy(own.primary.port);
        await using it = await open(wire.url);
        const refused = notReplicated(it.client, `stopped:${name}`, 1);
        // A call without `replicas` still succeeds.
        await withLock(it.client, `plain:${name}`, () => {});
        assertEquals((await refused).confirmed, 0);

        // Cut the connection during WAIT. A resent WAIT would succeed immediately, because the new
        // connection has written nothing that needs to be confirmed.
        let seen = wire.requests.length;
        const cutting = setInterval(() => {
          const isWaiting = wire.requests.slice(seen)
            .some(([word]) => /^wait$/i.test(word));
          if (isWaiting) wire.cut();
          seen = wire.requests.length;
        }, 6);
        try {
          for (let nth = 0; nth < 2; nth++) {
            const options = { replicas: 1, ttl: 1.5 };
            await assertRejects(
              () => acquireLock(it.client, `cut:${name}:${nth}`, options),
              LockBackendError,
            );
          }
        } finally {
          clearInterval(cutting);
        }
      }),
    );
    own.replica.thaw();
  },
]);

scenarios.push([
  "a slow replica confirms a lock, because each WAIT allows more time",
  async () => {
    await using primary = await startRedis();
    await using replica = await startRedis();
    await using wire = await startProxy(primary.port);
    await replica.command("REPLICAOF", wire.host, wire.port);
    await until(
      "the replica has caught up",
      async () =>
        /master_link_status:up/.test(
          await replica.command("INFO", "replication") as string,
        ),
    );
    wire.delayReplies(70);
    await Promise.all(
      clients.filter(canSendWait).map(async ({ name, open }) => {
        await using it = await open(primary.url);
        const options = { replicas: 1, ttl: 15, waitMs: 25_000 } as const;
        const lock = await acquireLock(it.client, `far:${name}`, options);
        assertEquals(await replica.command("GET", lock.key), lock.owner);
        assertEquals(await lock.release(), true);
      }),
    );
  },
]);

scenarios.push([
  "a former primary grants no lock that requires a replica",
  async () => {
    await using own = await startGroup();
    const { primary, replica, sentinel } = own;
    const { open } = clients.find(({ name }) => name === "ioredis")!;
    await using here = await open(primary.url);
    await using there = await open(replica.url);
    await sentinel.command("SENTINEL", "FAILOVER", GROUP);
    await own.promoted();
    // The former primary accepts writes for a few seconds, until the Sentinel demotes it.
    const plain = await acquireLock(here.client, "old");
    const second = await acquireLock(there.client, "old");
    assert(
      plain.isAcquired() && second.isAcquired(),
      "both servers should grant a plain lock",
    );
    const error = await notReplicated(here.client, "new", 1);
    assertEquals(error.confirmed, 0);
  },
]);

scenarios.push([
  "in a Cluster, a lock that no replica confirms fails and is removed from its master",
  async () => {
    await using cluster = await startCluster();
    await Promise.all(
      clusterClients.filter(canSendWait).map(async ({ name, open }) => {
        await using it = await open(cluster.urls);
        const keys = ["a", "b", "c"].map((key) => `${name}:${key}`);
        await Promise.all(keys.map(async (key) => {
          assertEquals((await notReplicated(it.client, key, 1)).confirmed, 0);
        }));
        const options = { replicas: 1, ttl: 9 };
        await assertRejects(
          () => acquireLock(it.client, keys, options),
          LockReplicationError,
        );
      }),
    );
    assertEquals(await cluster.command("DBSIZE"), [0, 0, 0]);
  },
]);

scenarios.push([
  "confirmation is requested again after the primary was a replica",
  async () => {
    await Promise.all(
      clients.filter(canSendWait).map(async ({ open }) => {
        await using primary = await startRedis();
        await using other = await startRedis();
        await using silent = await startProxy(other.port);
        silent.hold(true);
        await using it = await open(primary.url);
        const options = { ttl: 90, waitMs: 30_000, replicas: 1 };
        const acquiring = acquireLock(it.client, "k", options);
        // Prevent an unhandled rejection until the test awaits it.
        acquiring.catch(() => {});
        await until("the client is blocked in WAIT", async () => {
          const info = String(await primary.command("INFO", "clients"));
          return info.includes("blocked_clients:1");
        });
        await primary.command("REPLICAOF", "127.0.0.1", silent.port);
        await primary.command("REPLICAOF", "NO", "ONE");
        await other.command("REPLICAOF", primary.host, primary.port);
        const lock = await acquiring;
        assertEquals(await other.command("GET", "k"), lock.owner);
        await lock.release();
      }),
    );
  },
]);

scenarios.push([
  "a client that can't confirm with replicas is refused before anything is sent",
  async () => {
    const { primary } = await group();
    const others = await Promise.all(
      clients.filter((kind) => !canSendWait(kind)).map(({ open }) =>
        open(primary.url)
      ),
    );
    assert(others.length > 0);
    const quorum = redlock([memory(), memory(), memory()]);
    const needed = "needs ioredis, or node-redis 4 or later without callbacks";
    const rules = [
      [memory(), "must be 0 on the backend memory"],
      [quorum, "must be 0 on the backend redlock"],
      ...others.map(({ client }) => [client, needed] as const),
    ] as const;
    try {
      for (const [on, rule] of rules) {
        const error = await assertRejects(
          () => acquireLock(on, "k", { replicas: 1 }),
          RangeError,
        );
        assertEquals(
          error.message,
          `Cannot acquire "k": replicas ${rule}, got 1`,
        );
        await withLock(on, "k", () => {}, { replicas: 0 });
      }
    } finally {
      for (const { close } of others) await close();
    }
    for (const replicas of [-1, 0.5, NaN, Infinity]) {
      await assertRejects(
        () => acquireLock(memory(), "k", { replicas }),
        RangeError,
        "replicas must be a whole number of at least 0",
      );
    }
    await assertRejects(
      () => acquireLock(memory(), "k", { replicas: "1" as never }),
      TypeError,
      "replicas must be a number",
    );
  },
]);

test.sideBySide(scenarios, async () => {
  await (await group())[Symbol.asyncDispose]();
  await timersEnd();
}, { atOnce: 2 });
