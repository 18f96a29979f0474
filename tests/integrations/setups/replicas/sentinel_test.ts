/** The sentinel client of node-redis, which hides its connection to the primary. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, type LockEvent, redis } from "@dreamer/utils/lock";
import { attachNodeRedisAdapter } from "../../../../src/backends/redis/clients/node_redis.ts";
import { type Proxy, startProxy } from "../../../support/network/proxy.ts";
import { type RedisServer, startRedis } from "../../../support/redis/server.ts";
import {
  after,
  before,
  isFull,
  test,
  timersEnd,
} from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const LATE = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

let primary: RedisServer;
let sentinel: RedisServer;
let toPrimary: Proxy;
let toSentinel: Proxy;

before(async () => {
  primary = await startRedis();
  toPrimary = await startProxy(primary.port);
  sentinel = await startRedis({
    sentinel: [`sentinel monitor locks 127.0.0.1 ${toPrimary.port} 1`],
  });
  toSentinel = await startProxy(sentinel.port);
  // Delay the Sentinel's reply, because the client reports a new primary unless it has reconnected
  // to the old one by then.
  toSentinel.delayReplies(20);
});
after(async () => {
  for (const it of [toSentinel, sentinel, toPrimary, primary]) await it.stop();
});

async function open(name: string, settings: object = {}) {
  const { createSentinel } = await import(name) as typeof import("redis");
  const client = createSentinel({
    name: "locks",
    sentinelRootNodes: [{ host: toSentinel.host, port: toSentinel.port }],
    ...settings,
  });
  client.on("error", () => {});
  await client.connect();
  return { client, [Symbol.asyncDispose]: () => client.destroy() };
}

for (const name of isFull ? ["redis", "redis5"] : ["redis"]) {
  test(`${name}: release() returns false for a deleted lock, but true if the client only sent the command twice`, async () => {
    await using it = await open(name);
    // Load the script into the server's cache.
    await (await acquireLock(it.client, name)).release();
    const held = await acquireLock(it.client, name);
    const dropped = toPrimary.dropRepliesAfter(/^evalsha /i);
    assertEquals(await held.release(), true);
    await dropped;
    const deleted = await acquireLock(it.client, name);
    await primary.command("DEL", name);
    assertEquals(await deleted.release(), false);
  });

  test(`${name}: commands wait for room in a limited command queue`, async () => {
    await using it = await open(name, {
      reserveClient: true,
      nodeClientOptions: { commandsQueueMaxLength: 10 },
    });
    const keys = Array.from({ length: 30 }, (_, nth) => `${name}:${nth}`);
    const locks = await Promise.all(
      keys.map((key) => acquireLock(it.client, key)),
    );
    const released = await Promise.all(locks.map((lock) => lock.release()));
    assertEquals(released, keys.map(() => true));
  });

  test(`${name}: a released lock that reappears on the primary is released again after a reconnect`, async () => {
    await using it = await open(name);
    const key = `undone:${name}`;
    const lock = await acquireLock(it.client, key);
    await timersEnd();
    await lock.release();
    // As after a restart from an older snapshot.
    await primary.command("SET", key, lock.owner, "EX", 600);
    toPrimary.cut();
    await until(
      "the lock is free",
      async () => await primary.command("EXISTS", key) === 0,
    );
  });

  test(
    `${name}: waiters poll if the client does not expose its primary`,
    async () => {
      await using it = await open(name);
      // A later version might remove `_execute`, which is undocumented.
      const hiding = new Proxy(it.client, {
        get(client, member) {
          if (member === "_execute") return undefined;
          const value = Reflect.get(client, member);
          return typeof value === "function" ? value.bind(client) : value;
        },
      });
      let hasFailed = false;
      const on = redis(hiding, {
        onEvent: ({ type }) => hasFailed ||= type === "push-failed",
      });
      const holder = await acquireLock(it.client, `hidden:${name}`, {
        ttl: 600,
      });
      const waiting = acquireLock(on, holder.key, { waitMs: 50_000 });
      await until("the waiter falls back to polling", () => hasFailed);
      await holder.release();
      assertEquals(await (await waiting).release(), true);
    },
    LATE,
  );

  test(
    `${name}: a waiter falls back to polling if its subscription keeps breaking`,
    async () => {
      await using it = await open(name);
      const failures: LockEvent[] = [];
      const on = redis(it.client, {
        onEvent: (event) =>
          event.type === "push-failed" && failures.push(event),
      });
      const holder = await acquireLock(it.client, `cut:${name}`);
      const waiting = acquireLock(on, holder.key, { waitMs: 50_000 });
      const isSubscribed = async () =>
        String(await primary.command("PUBSUB", "CHANNELS", "lock:*")) !== "";
      for (let cuts = 0; failures.length === 0; cuts++) {
        assert(cuts < 20, "the waiter keeps resubscribing");
        await until(
          "the waiter has subscribed, or polls",
          async () => failures.length > 0 || await isSubscribed(),
        );
        await primary.command("CLIENT", "KILL", "TYPE", "pubsub");
      }
      await holder.release();
      await (await waiting).release();
    },
    LATE,
  );
}

test(
  "redis5: a waiter is notified although the client has a client-side cache",
  async () => {
    await using it = await open("redis5", {
      RESP: 3,
      clientSideCache: { ttl: 0 },
    });
    const holder = await acquireLock(it.client, "cache");
    const waiting = acquireLock(it.client, holder.key, { waitMs: 50_000 });
    await until("the client has subscribed", async () => {
      const channels = await primary.command("PUBSUB", "CHANNELS", "lock:*");
      return String(channels) !== "";
    });
    await holder.release();
    await (await waiting).release();
  },
  LATE,
);

test("a lock leaves all connections of its pool to the application", async () => {
  await using it = await open("redis", { masterPoolSize: 2 });
  await (await acquireLock(it.client, "pool")).release();
  await timersEnd();
  const leases: { release(): unknown }[] = [];
  for (let i = 0; i < 2; i++) {
    it.client.acquire().then((lease) => leases.push(lease), () => {});
  }
  await until("both connections are leased", () => leases.length === 2, 10_000);
  for (const lease of leases) await lease.release();
});

test("subscriptions add no listeners to the pooled clients", async () => {
  await using it = await open("redis", { masterPoolSize: 2 });
  const port = attachNodeRedisAdapter(it.client);
  for (let i = 0; i < 6; i++) {
    let close = () => {};
    await new Promise<void>((onReady, onFail) => {
      close = port.listen!("listeners", {
        onMessage() {},
        onConnectionLost() {},
        onClosed() {},
        onReady,
        onFail,
      });
    });
    close();
  }
  const count = await it.client._execute(
    false,
    (found) => Promise.resolve(found.listenerCount("error")),
  );
  assert(
    count <= 2,
    `${count} listeners, but only the Sentinel's and ours are expected`,
  );
});
