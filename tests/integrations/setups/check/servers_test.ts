/** `checkSetup()` covers quorums and Clusters, and recognizes backends that have no server. */
import { assertEquals, assertMatch, assertRejects } from "@std/assert";
import { Cluster } from "ioredis";
import IoredisMock from "ioredis-mock";

import { type LockTarget, redlock } from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres } from "@dreamer/utils/lock/postgres";
import { systemClock } from "../../../../src/core/util/clock.ts";
import { allClusterClients } from "../../../support/redis/cluster_clients.ts";
import { minimalBackend } from "../../../../examples/minimal_backend.ts";
import { pglite } from "../../../support/postgres/clients.ts";
import { startSmallPostgres } from "../../../support/postgres/server.ts";
import { startCluster } from "../../../support/redis/cluster.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { test } from "../../../support/test.ts";
import { assertLevels, openPool, openRedis } from "./findings.ts";

test("a backend in this process gets one warning, and no other check", async () => {
  await using lite = await pglite.open("");
  const mock = new (IoredisMock as unknown as new () => LockTarget)();
  const quorum = redlock([memory(), memory(), memory()]);
  for (const on of [memory(), postgres(lite.client), mock, quorum]) {
    const found = await assertLevels(on, { "local-backend": "warning" });
    assertEquals(Object.keys(found), ["local-backend"]);
  }
});

test("a custom backend is unknown, and only an invalid argument rejects", async () => {
  await assertLevels(minimalBackend(systemClock), { connection: "unknown" });
  for (const wrong of [undefined, "redis", {}, memory]) {
    await assertRejects(() => checkSetup(wrong as never), TypeError);
  }
});

test("a quorum needs different servers, of which a majority replies", async () => {
  await using first = await startRedis();
  await using second = await startRedis();
  await using third = await startSmallPostgres();
  await using a = openRedis(first);
  await using b = openRedis(second);
  await using c = openPool(third);
  const quorum = redlock([a, b, postgres(c)]);
  await assertLevels(quorum, { "quorum-members": "ok", connection: "ok" });

  await using likeA = openRedis(first, { db: 1 });
  await using likeC = openPool(third, "lock", { options: "-c timezone=+9" });
  for (const twin of [likeA, postgres(likeC)]) {
    const on = redlock([a, postgres(c), twin]);
    const found = await assertLevels(on, { "quorum-members": "danger" });
    assertMatch(found["quorum-members"].message, /^Server 3 /);
  }

  second.freeze();
  const { connection } = await assertLevels(quorum, {
    connection: "warning",
    "quorum-members": "unknown",
  });
  assertMatch(
    connection.message,
    /^Server 2: The server can't be used at the moment/,
  );
  a.disconnect();
  await assertLevels(quorum, { connection: "danger" });
});

test("no master of a Cluster is passed over silently", async () => {
  await using cluster = await startCluster();
  await using single = openRedis(cluster.masters[0]);
  const { connection } = await assertLevels(single, { connection: "danger" });
  assertMatch(connection.remedy, /Cluster client/);
  assertEquals(connection.isTransient, undefined);

  await cluster.command(
    "ACL",
    "SETUSER",
    "default",
    "-cluster",
    "+cluster|slots",
    "+cluster|info",
  );
  const glide = allClusterClients.find(({ name }) => /glide/.test(name))!;
  await using withoutMap = await glide.open(cluster.urls);
  await assertLevels(withoutMap.client, { connection: "unknown" });

  for (const [keyPrefix, masters] of [["app:", 3], ["{app}:", 1]] as const) {
    const redisOptions = { socketTimeout: 5_000 };
    const client = new Cluster([...cluster.urls], { keyPrefix, redisOptions });
    const { findings } = await checkSetup(client).finally(() =>
      client.disconnect()
    );
    const levelsOf = (wanted: RegExp) =>
      findings.filter(({ code }) => wanted.test(code)).map((it) => it.level);
    assertEquals(levelsOf(/primary/), Array(masters).fill("ok"));
    assertEquals(levelsOf(/client-/), ["ok", "ok"]);
  }
});

test("an unresponsive master doesn't hide the others", async () => {
  await using cluster = await startCluster();
  await using it = await allClusterClients[0].open(cluster.urls);
  cluster.masters[0].freeze();
  const found = await assertLevels(it.client, {
    connection: "danger",
    durability: "warning",
    "client-timeouts": "warning",
  });
  assertMatch(found.connection.message, /^Server 1 /);
  assertEquals(found.connection.isTransient, true);
  assertMatch(found.durability.message, /^Server 2 /);
});
