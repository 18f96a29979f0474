/** `checkSetup()` warns about the settings of the caller's client. */
import { assertEquals, assertMatch } from "@std/assert";
import { Cluster } from "ioredis";
import { Cluster as Cluster5 } from "ioredis5";
import { createClient, createSentinel } from "redis";
import { createSentinel as createSentinel5 } from "redis5";

import { postgres } from "@dreamer/utils/lock/postgres";
import { checkBunVersion } from "../../../../src/addons/check/clients.ts";
import { startSmallPostgres } from "../../../support/postgres/server.ts";
import { startCluster } from "../../../support/redis/cluster.ts";
import { GROUP, startGroup } from "../../../support/redis/sentinel.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { test } from "../../../support/test.ts";
import { assertLevels, openPool, openRedis } from "./findings.ts";

test("ioredis needs socketTimeout and reconnectOnError", async () => {
  await using server = await startRedis();
  await using patient = openRedis(server, { socketTimeout: undefined });
  await assertLevels(patient, {
    "client-timeouts": "warning",
    "client-failover": "ok",
  });
  await using loyal = openRedis(server, { reconnectOnError: null });
  await assertLevels(loyal, {
    "client-timeouts": "ok",
    "client-failover": "warning",
  });
});

test("ioredis before 5.4 gets a warning, because it ignores socketTimeout", async () => {
  await using server = await startRedis();
  await using client = openRedis(server, { socketTimeout: undefined });
  await client.ping();
  const old = Object.create(client, {
    options: { value: { ...client.options, socketTimeout: 5_000 } },
    setSocketTimeout: { value: undefined },
    eval: { value: client.eval.bind(client) },
  });
  await assertLevels(old, { "client-timeouts": "warning", connection: "ok" });
});

test("with Sentinel, ioredis also needs failoverDetector", async () => {
  await using group = await startGroup();
  const { host, port } = group.sentinel;
  for (const failoverDetector of [true, false]) {
    await using client = openRedis(group.primary, {
      sentinels: [{ host, port }],
      name: GROUP,
      failoverDetector,
    });
    await assertLevels(client, {
      "client-failover": failoverDetector ? "ok" : "warning",
    });
  }
});

test("in a Cluster, ioredis needs version 6.1", async () => {
  await using cluster = await startCluster();
  const levels = [[Cluster, "ok"], [Cluster5, "warning"]] as const;
  for (const [Client, level] of levels) {
    const client = new Client([...cluster.urls]);
    try {
      await assertLevels(client, { "client-version": level });
    } finally {
      client.disconnect();
    }
  }
});

test("with Sentinel, node-redis needs version 6.4", async () => {
  await using group = await startGroup();
  const { host, port } = group.sentinel;
  const options = () => ({ name: GROUP, sentinelRootNodes: [{ host, port }] });
  const levels = [
    [createSentinel(options()), "ok"],
    [createSentinel5(options()), "warning"],
  ] as const;
  for (const [client, level] of levels) {
    await client.connect();
    try {
      await assertLevels(client, { "client-version": level });
    } finally {
      await client.destroy();
    }
  }
});

test("node-redis needs an error listener, and the check adds none", async () => {
  await using server = await startRedis();
  const client = await createClient({ url: server.url }).connect();
  try {
    await assertLevels(client, { "client-errors": "warning" });
    assertEquals(client.listenerCount("error"), 0);
    await assertLevels(client.on("error", () => {}), { "client-errors": "ok" });
  } finally {
    client.destroy();
  }
});

test("a pg pool needs both timeouts and an error listener", async () => {
  await using server = await startSmallPostgres();
  for (const name of ["query_timeout", "connectionTimeoutMillis"]) {
    await using pool = openPool(server, "lock", { [name]: 0 });
    const found = await assertLevels(postgres(pool), {
      "client-timeouts": "warning",
    });
    assertMatch(
      found["client-timeouts"].remedy,
      new RegExp(`{ ${name}: \\w+ }`),
    );
  }
  const url = `${server.url}?query_timeout=30000`;
  await using pool = openPool({ url }, "lock", { query_timeout: undefined });
  pool.removeAllListeners("error");
  await assertLevels(postgres(pool), {
    "client-timeouts": "ok",
    "client-errors": "warning",
  });
});

// Bun doesn't let a test replace its version, so this passes a stand-in for the global object.
test("Bun's client gets a warning before version 1.5", () => {
  const levels = ["1.3.9", "1.4.5", "1.5.0", "1.30.0", "2.0.0", undefined]
    .map((version) => checkBunVersion({ Bun: { version } }).level);
  assertEquals(levels, ["warning", "warning", "ok", "ok", "ok", "unknown"]);
});
