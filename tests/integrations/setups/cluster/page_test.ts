/** The status page shows and releases the locks of all masters of a Cluster. */
import { assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { lockPage } from "@dreamer/utils/lock/page";
import { slotOf } from "../../../../src/backends/redis/clients/slots.ts";
import { QUEUE_INDEX_KEY } from "../../../../src/backends/redis/lua/queue_index.ts";
import {
  checkListing,
  checkRelease,
  WITH_WAITERS,
} from "../../../api/contracts/page.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../../support/redis/cluster.ts";
import { allClusterClients } from "../../../support/redis/cluster_clients.ts";
import { after, before, test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { fullView, releaseOnPage } from "../../../support/web/page_server.ts";

let cluster: RedisCluster;
before(async () => {
  cluster = await startCluster();
});
after(() => cluster.stop());

for (const { name, open } of allClusterClients) {
  test(`${name}: the page lists the locks of every master`, async () => {
    await using here = await open(cluster.urls);
    await using there = await open(cluster.urls);
    await checkListing(here.client, there.client, `list:${name}:`);
  });

  test(
    `${name}: the page shows a queue, and releases its holders`,
    async () => {
      await using here = await open(cluster.urls);
      await using there = await open(cluster.urls);
      await checkRelease(here.client, there.client, `queue:${name}`);
    },
    WITH_WAITERS,
  );

  test(`${name}: the page lists other programs' locks whatever their braces, and skips their data`, async () => {
    await using it = await open(cluster.urls);
    const prefix = `foreign:${name}:`;
    const keys = ["a", "{", "{}", "}", "}{"].map((end) => prefix + end);
    for (const key of keys) {
      await cluster.commandFor(key, "SET", key, "theirs", "EX", 600);
    }
    const hash = `${prefix}hash`;
    await cluster.commandFor(hash, "HSET", hash, "field", "value");
    const page = lockPage(it.client, {
      pattern: `${prefix}*`,
      canRelease: () => true,
    });
    const { rows } = await fullView(page);
    assertEquals(rows.map(({ key }) => key).sort(), keys.sort());
    for (const { key, id } of rows) {
      assertEquals(await releaseOnPage(page, key, id), 200, key);
      assertEquals(await cluster.commandFor(key, "EXISTS", key), 0);
    }
  });

  test(`${name}: the page releases a lock whose slot has moved since it was listed`, async () => {
    await using it = await open(cluster.urls);
    const key = `moved:${name}`;
    const lock = await acquireLock(it.client, key, { ttl: 600 });
    const page = lockPage(it.client, { pattern: key, canRelease: () => true });
    const { rows: [{ id }] } = await fullView(page);
    await (await cluster.move(key)).finish();
    assertEquals(await releaseOnPage(page, key, id), 200);
    assertEquals((await fullView(page, { released: key })).total, 0);
    assertEquals(await lock.release(), false);
  });
}

test("while a master hangs, the page says why its list is incomplete, until a scan succeeds", async () => {
  await using own = await startCluster();
  await using it = await allClusterClients[0].open(own.urls);
  await own.commandFor("lock:a", "SET", "lock:a", "theirs", "EX", 600);
  // Every request reads the index of queues, so only the scan can wait for this master.
  const hanging = own.masters[slotOf(QUEUE_INDEX_KEY) < 8_192 ? 2 : 0];
  const page = lockPage(it.client);
  hanging.freeze();
  try {
    await until("the page reports the failed scan", async () => {
      const response = await page(new Request("http://localhost/?part=data"));
      return /did not reply/.test((await response.json()).scanError);
    });
  } finally {
    hanging.thaw();
  }
  await until("the list is complete", async () => {
    const view = await fullView(page).catch(() => undefined);
    return view?.total === 1 && view.scanError === undefined;
  });
});
