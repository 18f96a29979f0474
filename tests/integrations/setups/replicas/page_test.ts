/** The status page shows and releases locks behind Sentinel, also after a failover. */
import { assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { lockPage } from "@dreamer/utils/lock/page";
import {
  checkListing,
  checkRelease,
  WITH_WAITERS,
} from "../../../api/contracts/page.ts";
import { GROUP, startGroup } from "../../../support/redis/sentinel.ts";
import { sentinelClients } from "../../../support/redis/sentinel_clients.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { fullView, releaseOnPage } from "../../../support/web/page_server.ts";

for (const { name, open } of sentinelClients) {
  test(
    `${name}: the page lists the locks, and releases the holders of a queue`,
    async () => {
      await using group = await startGroup();
      await using here = await open(group);
      await using there = await open(group);
      await checkListing(here.client, there.client, "lock:");
      await checkRelease(here.client, there.client, "lock:queue");
    },
    WITH_WAITERS,
  );

  test(`${name}: after a failover, the page shows and releases the locks of the new primary`, async () => {
    await using group = await startGroup();
    await using it = await open(group);
    const { primary, replica, sentinel } = group;
    const lock = await acquireLock(it.client, "lock:old", { ttl: 600 });
    const page = lockPage(it.client, { canRelease: () => true });
    const { rows: [{ id }] } = await fullView(page);
    await group.replicated();
    await sentinel.command("SENTINEL", "FAILOVER", GROUP);
    await group.promoted();
    await primary.kill();
    await replica.command("SET", "lock:new", "theirs", "EX", 600);
    await until("the page lists the new primary's locks", async () => {
      // The page reports an error until its client has reconnected.
      const view = await fullView(page, { idle: "0" }).catch(() => undefined);
      return view?.total === 2;
    });
    assertEquals(await releaseOnPage(page, "lock:old", id), 200);
    assertEquals(await replica.command("EXISTS", "lock:old"), 0);
    assertEquals(await lock.release(), false);
  });
}
