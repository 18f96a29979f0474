/**
 * listLocks() finds every lock although its scan continues on another
 * connection or server.
 */
import { assertEquals } from "@std/assert";
import { GlideClient, Logger } from "@valkey/valkey-glide";
import { Redis } from "ioredis";

import { listLocks, type LockTarget } from "@dreamer/utils/lock";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

/** Enough for several pages of a scan. */
const LOCKS = 6_000;

/** Starts a primary with that many locks, and replicas that scan them in a different order. */
async function startWithLocks(all: AsyncDisposableStack, replicaCount: number) {
  const args = ["--repl-diskless-sync-delay", "0"];
  const primary = all.use(await startRedis({ args }));
  const lua = `for i = 1, ${LOCKS} do redis.call("SET", "lock:" .. i, i) end`;
  await primary.command("EVAL", lua, 0);
  const replicas = await Promise.all(
    Array.from({ length: replicaCount }, async () => {
      const replica = all.use(await startRedis());
      await replica.command("REPLICAOF", primary.host, primary.port);
      await until(
        "the replica has all the locks",
        async () => await replica.command("DBSIZE").catch(() => 0) === LOCKS,
      );
      return replica;
    }),
  );
  return { primary, replicas };
}

async function count(on: LockTarget, halfWay = async () => {}) {
  let count = 0;
  for await (const _ of listLocks(on, "lock:*")) {
    if (++count === LOCKS / 2) await halfWay();
  }
  return count;
}

test("listLocks() misses no lock across a failover", async () => {
  await using all = new AsyncDisposableStack();
  const { primary, replicas: [next] } = await startWithLocks(all, 1);
  const proxy = all.use(await startProxy(primary.port));
  const client = new Redis(proxy.url).on("error", () => {});
  const listed = await count(client, async () => {
    await next.command("REPLICAOF", "NO", "ONE");
    proxy.moveTo(next.port);
    proxy.cut();
    await new Promise((done) => client.once("ready", done));
  }).finally(() => client.disconnect());
  assertEquals(listed, LOCKS);
});

test("listLocks() finishes and misses no lock if its connection keeps breaking", async () => {
  await using all = new AsyncDisposableStack();
  const { primary } = await startWithLocks(all, 0);
  const client = new Redis(primary.url).on("error", () => {});
  const scan = client.scan.bind(client) as (...args: unknown[]) => unknown;
  Object.assign(client, {
    async scan(...args: unknown[]) {
      await client.ping();
      const isBack = new Promise((done) => client.once("ready", done));
      await primary.command("CLIENT", "KILL", "TYPE", "normal");
      await isBack;
      return await scan(...args);
    },
  });
  assertEquals(await count(client).finally(() => client.disconnect()), LOCKS);
});

test("listLocks() misses no lock if GLIDE reads from several replicas", async () => {
  await using all = new AsyncDisposableStack();
  const { primary, replicas } = await startWithLocks(all, 2);
  Logger.setLoggerConfig("off");
  const client = await GlideClient.createClient({
    addresses: [primary, ...replicas].map(({ host, port }) => ({ host, port })),
    readFrom: "preferReplica",
    requestTimeout: 30_000,
    advancedConfiguration: { connectionTimeout: 30_000 },
  });
  assertEquals(await count(client).finally(() => client.close()), LOCKS);
});
