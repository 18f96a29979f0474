/** Tests the status page in a real browser, with several or foreign holders on real servers. */
import { assertEquals } from "@std/assert";

import { acquireLock, inspectLock, releaseAll } from "@dreamer/utils/lock";
import { lockPage } from "@dreamer/utils/lock/page";
import { type Store, useStores } from "../../api/contracts/stores.ts";
import { startSmallPostgres } from "../../support/postgres/server.ts";
import { useRedis } from "../../support/servers.ts";
import { after, before, test } from "../../support/test.ts";
import { sleep } from "../../support/time/sleep.ts";
import { until } from "../../support/time/until.ts";
import {
  type Browser,
  shows,
  startBrowser,
} from "../../support/web/browser.ts";
import { servePage } from "../../support/web/page_server.ts";
import { confirmRelease } from "../../support/web/page_world.ts";

// The page refuses a client with only four methods, which can't list locks.
const stores = useStores().filter(({ name }) => name !== "minimal");

const redis = useRedis();

let browser: Browser;
before(async () => {
  browser = await startBrowser();
});
after(() => browser[Symbol.asyncDispose]());

const SUBSCRIBED = { allowTimers: "a waiter stays subscribed for a second" };
const MARKUP = "<img src=x>";

/** Opens the details of `key` on a page that shows only that key. */
async function openDetails(store: Store, key: string, url?: string) {
  const { on, close } = await store.connect(url);
  const page = lockPage(on, { pattern: key, canRelease: () => true });
  const server = await servePage(page);
  const hash = new URLSearchParams({ lock: key });
  return {
    tab: await browser.open(`${server.url}#${hash}`),
    async [Symbol.asyncDispose]() {
      await this.tab.close();
      server.close();
      await close();
    },
  };
}

for (const store of stores) {
  test(
    `${store.name}: the page names the oldest reader, and releases only the one that the user chose`,
    async () => {
      await using app = await store.connect();
      const key = `lock:catalog:${store.name}`;
      // The oldest reader's lease ends last.
      const ttls = { hung: 900, [MARKUP]: 600, "web-3": 300 };
      for (const [label, ttl] of Object.entries(ttls)) {
        await acquireLock(app.on, key, { shared: true, label, ttl });
        await sleep(50);
      }
      const writer = acquireLock(app.on, key, { waitMs: 60_000 });
      await until("the writer waits", async () => {
        return (await inspectLock(app.on, key)).waiting;
      });
      await using page = await openDetails(store, key);
      const { tab } = page;
      await shows(tab, "shared by 3 readers, oldest hung for");
      await shows(tab, `1 waiter for ${key}`);
      await shows(tab, "hung, the oldest holder, has held the lock");
      await tab.click("#rows li li:nth-child(2) .free");
      await shows(tab, `Release ${key} for ${MARKUP}?`);
      await shows(tab, "The other holders keep the lock.");
      await confirmRelease(tab);
      await shows(tab, "Released");
      assertEquals(
        await tab.read(`document.querySelector("#status").innerText`),
        `Released the hold of ${MARKUP} on ${key}.`,
      );
      await shows(tab, "shared by 2 readers, oldest hung for");
      const { holders = [] } = await inspectLock(app.on, key);
      assertEquals(holders.map(({ label }) => label), ["hung", "web-3"]);
      assertEquals(await tab.read("document.images.length"), 0);
      assertEquals(tab.complaints, []);
      await Promise.allSettled([releaseAll(app.on, { force: true }), writer]);
    },
    SUBSCRIBED,
  );

  test(`${store.name}: the page counts the holders that it doesn't list`, async () => {
    await using app = await store.connect();
    const key = `lock:render:${store.name}`;
    for (let i = 0; i < 150; i++) {
      await acquireLock(app.on, key, { permits: 150, ttl: 600 });
    }
    await using page = await openDetails(store, key);
    await shows(page.tab, "150 of 150 permits");
    await shows(page.tab, "Held by (the oldest 100 are listed)");
    await releaseAll(app.on, { force: true });
  });
}

for (const hasEnded of [false, true]) {
  const fate = hasEnded ? "ends" : "outlasts it";
  test(`after an outage of PostgreSQL during a release, the page keeps its answer if the hold ${fate}`, async () => {
    const store = stores.find(({ isPostgres }) => isPostgres)!;
    await using server = await startSmallPostgres();
    await using app = await store.connect(server.url);
    const key = "lock:payout";
    const lock = await acquireLock(app.on, key, { label: "web-1", ttl: 600 });
    await using page = await openDetails(store, key, server.url);
    const { tab } = page;
    const textOf = (id: string) =>
      tab.read(`document.getElementById("${id}").innerText`);
    await shows(tab, "Held by web-1");
    await tab.click("#rows .free");
    await server.shutDown();
    await confirmRelease(tab);
    await shows(tab, `${key} may or may not have been released.`);
    await shows(tab, "The data below is out of date");
    // A hidden page doesn't poll, so its first read follows all of these steps.
    await tab.read(`{
      Object.defineProperty(document, "hidden", { value: true, configurable: true });
      const { now } = Date;
      Date.now = () => now() + 60_000;
    }`);
    await server.restart();
    if (hasEnded) await lock.release();
    await tab.read(`{
      delete document.hidden;
      document.dispatchEvent(new Event("visibilitychange"));
    }`);
    const answer = hasEnded
      ? `The hold of web-1 on ${key} has ended.`
      : `${key} has not been released so far.`;
    await shows(tab, answer);
    assertEquals([await textOf("status"), await textOf("alarm")], [answer, ""]);
    await tab.click("#dismiss");
    assertEquals(await textOf("status"), "");
    await lock.release();
  });
}

test("the dialog warns that a foreign key without an expiry may hold data, which a release deletes", async () => {
  const store = stores.find(({ isPostgres }) => !isPostgres)!;
  const key = "balance:ann";
  await redis.command("SET", key, "120", "EX", 600);
  await using page = await openDetails(store, key, redis.url);
  const { tab } = page;
  await shows(tab, "Held by another program");
  await tab.click("#rows .free");
  await shows(tab, `Release ${key}? Releasing the lock does not stop`);
  await tab.click("#no");

  await redis.command("PERSIST", key);
  await shows(tab, "never expires");
  await tab.click("#rows .free");
  await shows(tab, `Delete ${key}? It may hold data`);
  await shows(tab, "Releasing it deletes the key and its value");
  assertEquals(await tab.read("window.yes.innerText"), "Delete the key");
  assertEquals(await redis.command("GET", key), "120");
  await confirmRelease(tab);
  await shows(tab, `Released the hold of another program on ${key}.`);
  assertEquals(await redis.command("EXISTS", key), 0);
});
