/** `permits` and `shared` in a Cluster, through each Cluster client. */

import { permitsContract } from "../../../api/contracts/permits.ts";
import { twoClients } from "../../../api/contracts/wait_worlds.ts";
import { clusterClients } from "../../../support/redis/cluster_clients.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../../support/redis/cluster.ts";
import { after, before, timersEnd } from "../../../support/test.ts";

let cluster: RedisCluster;
before(async () => void (cluster = await startCluster()));
after(async () => {
  await cluster.stop();
  await timersEnd();
});

for (const { name, isNotified, open } of clusterClients) {
  permitsContract(
    `${name} in a Cluster`,
    isNotified ? "notified" : "polling",
    () => twoClients(() => open(cluster.urls), cluster.commandFor),
  );
}
