/** A hundred callers compete for overlapping sets of keys, on one server and in a Cluster. */
import { assert, assertEquals } from "@std/assert";
import process from "node:process";

import { clients, type OpenClient } from "../../support/redis/clients.ts";
import { clusterClients } from "../../support/redis/cluster_clients.ts";
import { overlap } from "../../support/scenarios/overlap.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../support/redis/cluster.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { after, before, test, timersEnd } from "../../support/test.ts";
import { seededRandom } from "../../support/random.ts";

let server: RedisServer;
let cluster: RedisCluster;
before(async () => {
  [server, cluster] = await Promise.all([startRedis(), startCluster()]);
});
after(() => Promise.all([server.stop(), cluster.stop()]));

/** Registers a test in which a hundred callers share four clients of one kind. */
function neverMeet(
  name: string,
  open: () => Promise<OpenClient>,
  command: (...args: string[]) => Promise<unknown>,
): void {
  test(`${name}: overlapping sets of keys exclude each other without a deadlock`, async () => {
    const opened = await Promise.all([1, 2, 3, 4].map(open));
    const prefix = `overlap:${name}`;
    const seed = Number(process.env.SOAK_SEED ?? Math.random() * 1e6 | 0);
    const { served, problems } = await overlap({
      on: opened.map(({ client }) => client),
      clients: 100,
      seconds: 1.5,
      prefix,
      waitMs: 25_000,
      ttl: 30,
      random: seededRandom(seed),
    });
    assertEquals(problems, [], `seed ${seed}`);
    assert(served >= 100, `${served} served`);
    const left = await command("KEYS", `*${prefix}*`) as unknown[];
    assertEquals(left.flat(), []);
    await Promise.all(opened.map((it) => it.close()));
    await timersEnd();
  });
}

neverMeet(
  clients[0].name,
  () => clients[0].open(server.url),
  (...args) => server.command(...args),
);
neverMeet(
  clusterClients[0].name,
  () => clusterClients[0].open(cluster.urls),
  (...args) => cluster.command(...args),
);
