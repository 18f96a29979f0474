/** A Cluster needs a Cluster client, with the permission to list the nodes. */
import { assertEquals, assertMatch, assertRejects } from "@std/assert";
import { GlideClusterClient } from "@valkey/valkey-glide";
import { Cluster } from "ioredis";
import { createCluster } from "redis";

import {
  acquireLock,
  listLocks,
  LockBackendError,
  type LockTarget,
} from "@dreamer/utils/lock";
import { clients, sameAsTheLast } from "../../../support/redis/clients.ts";
import { documentedUser } from "../../../support/redis/documented_user.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../../support/redis/cluster.ts";
import { majorVersion } from "../../../support/redis/server.ts";
import { after, before, test, timersEnd } from "../../../support/test.ts";

let cluster: RedisCluster;
before(async () => void (cluster = await startCluster()));
after(() => cluster.stop());

for (const { name, open } of clients) {
  test(`${name}: without a Cluster client, a key on another node fails immediately, even with waitMs`, async () => {
    // The third master serves the slot of "foo".
    await using it = await open(cluster.urls[0]);
    const ways = [{}, { waitMs: Infinity }, { fencing: true }];
    for (const options of name === "minimal" ? ways.slice(0, 2) : ways) {
      const error = await assertRejects(
        () => acquireLock(it.client, "foo", options),
        LockBackendError,
      );
      assertEquals(error.reply, "MOVED");
      assertMatch(error.message, /"foo": .*a Cluster.*use the Cluster client/);
    }
    await timersEnd();
  });
}

test("the documented user can lock, wait and list in a Cluster", async () => {
  for (const command of documentedUser()) await cluster.command(...command);
  const login = { username: "locks", password: "password" };
  const nodes = cluster.masters.map(({ host, port }) => ({ host, port }));
  const ioredis = new Cluster(nodes, { redisOptions: login });
  const nodeRedis = createCluster({
    ...sameAsTheLast,
    rootNodes: cluster.urls.map((url) => ({ url })),
    defaults: login,
  });
  for (const client of [ioredis, nodeRedis]) client.on("error", () => {});
  await nodeRedis.connect();
  const glide = await GlideClusterClient.createClient({
    addresses: nodes,
    credentials: login,
    requestTimeout: 10_000,
  });
  for (const on of [ioredis, nodeRedis as unknown as LockTarget, glide]) {
    const lock = await acquireLock(on, "lock:rights", { fencing: true });
    const waiting = acquireLock(on, "lock:rights", { waitMs: 20_000 });
    const keys = [];
    for await (const { key } of listLocks(on, "lock:*")) keys.push(key);
    assertEquals(keys, ["lock:rights"]);
    await lock.release();
    await (await waiting).release();
  }
  // Clients work without CLIENT SETINFO, and Redis 7.0 would refuse a rule that names it.
  const setInfo = majorVersion() < 7 ? "client" : "client|setinfo";
  const refused = (await cluster.command("ACL", "LOG")).flat()
    .filter((entry) => !(entry as unknown[]).includes(setInfo));
  assertEquals(refused, []);
  ioredis.disconnect();
  nodeRedis.destroy();
  glide.close();
}, { allowTimers: "a subscription outlives its last waiter by a second" });
