/** Tests in a real browser that the status page denies a lock only after a scan for it. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, LockBackendError, releaseAll } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { lockPage } from "@dreamer/utils/lock/page";
import { systemClock } from "../../../src/core/util/clock.ts";
import { stub } from "../../support/stub.ts";
import { test } from "../../support/test.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { until } from "../../support/time/until.ts";
import { shows } from "../../support/web/browser.ts";
import { fullView, servePage } from "../../support/web/page_server.ts";
import { aged, openTab, useBrowser } from "../../support/web/page_world.ts";

useBrowser();

const KEY = "lock:invoice:4711";
/** The pause that follows such a scan is 200 s, so it ends only if the test skips it. */
const LARGE_SCAN_MS = 10_000;

/** Records each text of the headline in `window.headlines`, and whether "Scan now" was offered. */
const RECORD = `{
  window.headlines = [];
  window.wasOffered = false;
  new MutationObserver(() => {
    const { innerText } = window.head;
    if (headlines.at(-1) !== innerText) headlines.push(innerText);
    wasOffered ||= window["scan-now"]?.checkVisibility();
  }).observe(document.body, {
    subtree: true, childList: true, characterData: true, attributes: true,
  });
}`;

/**
 * Opens the page of an application whose clock moves only during a scan, and in `skip()`. It has
 * just finished its second scan. Requests go to its `pages` in turn, which stand for processes.
 */
async function openApp(scanMs = LARGE_SCAN_MS) {
  await using stack = new AsyncDisposableStack();
  const state = { now: 0, scans: 0, polls: 0 };
  const { now } = systemClock;
  stub(systemClock, { now: () => state.now });
  stack.defer(() => void stub(systemClock, { now }));
  const on = memory({ clock: new FakeClock() });
  stack.defer(async () => void await releaseAll(on, { force: true }));
  const scan = on.scan!.bind(on);
  on.scan = (pattern) => {
    state.scans++;
    state.now += scanMs;
    return scan(pattern);
  };
  const pages = [lockPage(on)];
  await fullView(pages[0]);
  state.now += 20 * scanMs + 5_000;
  await fullView(pages[0]);
  const server = await servePage((request) => {
    // The browser's clock misses the scans, so this keeps its searches from seeming older than them.
    const url = new URL(request.url);
    url.searchParams.set("idle", "0");
    return pages[state.polls++ % pages.length](new Request(url));
  });
  stack.defer(() => server.close());
  const tab = await openTab(server.url);
  stack.defer(() => tab.close());
  await shows(tab, "0 locks");
  await tab.read(RECORD);
  const opened = stack.move();
  return {
    on,
    tab,
    state,
    pages,
    async search(text: string): Promise<void> {
      await tab.read("window.text.focus(), window.text.select()");
      // Insert the text in one step. After a slow keystroke, the page would scan for a part of it,
      // and the next scan would never be due on our clock.
      await tab.read(`document.execCommand("insertText", false, "${text}")`);
      await until(
        "the page has searched",
        () => tab.read(`location.hash.includes("q=${text}&")`),
      );
      await this.polls(1);
    },
    /** Moves the clocks of the application and of the browser forward. */
    async skip(ms: number): Promise<void> {
      state.now += ms;
      await tab.read(
        `{ const { now } = Date; Date.now = () => now() + ${ms}; }`,
      );
    },
    /** Waits until the page has sent `count` more requests. */
    polls(count: number): Promise<void> {
      const goal = state.polls + count;
      return until("the page has polled", () => state.polls >= goal);
    },
    headlines: () => tab.read<string[]>("window.headlines"),
    [Symbol.asyncDispose]: () => opened.disposeAsync(),
  };
}

const isDenial = (headline: string) => headline.startsWith("No locks");

test('a search doesn\'t deny a lock that is newer than the last scan, and "Scan now" finds it', async () => {
  await using app = await openApp();
  const { tab, state } = app;
  await acquireLock(app.on, KEY, { label: "billing-2" });
  await app.search("invoice");
  await shows(tab, "Waiting for the next scan");
  await shows(tab, "0 locks so far");
  await shows(tab, "started 10 s ago. The next scan starts in 3 min.");
  assertEquals(state.scans, 2);
  await tab.click("#scan-now");
  await shows(tab, `${KEY} billing-2`);
  assertEquals(state.scans, 3);
  assertEquals((await app.headlines()).filter(isDenial), []);
  assertEquals(tab.complaints, []);
});

test('after "Scan now", the next press has to wait, but for at most 15 seconds', async () => {
  await using app = await openApp();
  const { tab, state } = app;
  await tab.click("#scan-now");
  await shows(tab, "No locks found");
  await shows(tab, "Scan sooner");
  await app.search("refund");
  await shows(tab, "The next scan starts in 3 min.");
  await tab.click("#scan-now");
  await shows(tab, "To limit the load on the server, the next scan starts in");
  const isDisabled = () => tab.read(`window["scan-now"].disabled`);
  assert(await isDisabled());
  assertEquals(state.scans, 3);
  await app.skip(15_000);
  await shows(tab, "No locks match your search");
  assertEquals(await isDisabled(), false);
  assertEquals(state.scans, 4);
});

type App = Awaited<ReturnType<typeof openApp>>;

const NEW_SEARCHES: Record<string, (app: App) => Promise<unknown>> = {
  "typing": (app) => app.search("invoice"),
  "following a link": ({ tab }) => tab.read(`location.hash = "q=invoice"`),
  "switching tabs": async ({ tab }) => {
    await tab.hide();
    await until("the tab is hidden", () => tab.read("document.hidden"));
    await tab.show();
  },
};
for (const [action, searchAgain] of Object.entries(NEW_SEARCHES)) {
  test(`${action} doesn't cancel the scan that "Scan sooner" has promised`, async () => {
    await using app = await openApp();
    const { tab, state } = app;
    await tab.click("#scan-now");
    await shows(tab, "Scan sooner");
    await tab.click("#scan-now");
    await shows(tab, "the next scan starts in 10 s.");
    await searchAgain(app);
    await app.polls(1);
    await app.skip(10_000);
    await app.polls(2);
    assertEquals(state.scans, 4);
    // Once that scan has started, a search waits for the usual pause again.
    await shows(tab, "Scan sooner");
    await app.search("refund");
    await shows(tab, "The next scan starts in 3 min.");
  });
}

test('a search that stays open states the age of its scan, and offers "Scan now"', async () => {
  await using app = await openApp();
  const { tab } = app;
  await app.search("invoice");
  await app.skip(20 * LARGE_SCAN_MS);
  await shows(tab, "No locks match your search (last scan 10 s ago)");
  await acquireLock(app.on, KEY);
  await app.skip(420_000);
  await shows(tab, "No locks match your search (last scan 7 min ago)");
  await shows(tab, "The next scan starts in 59 min.");
  await tab.click("#scan-now");
  await shows(tab, KEY);
});

test('on a large server, "Nobody is waiting" states the age of its scan', async () => {
  await using app = await openApp();
  const { tab } = app;
  await acquireLock(app.on, KEY);
  await tab.click("#scan-now");
  await shows(tab, "Nobody is waiting (last scan 10 s ago)");
  await app.skip(420_000);
  await shows(tab, "Nobody is waiting (last scan 7 min ago)");
});

test("on a large server, a headline that names a lock states the age of its scan", async () => {
  await using app = await openApp();
  const { tab } = app;
  await acquireLock(aged(app.on), KEY, { autoExtend: true });
  await tab.click("#scan-now");
  await shows(tab, `${KEY} has been held for 5 min (last scan 10 s ago)`);
});

test("a link to a search is not answered by the scan for an earlier one", async () => {
  await using app = await openApp();
  const { tab } = app;
  await tab.click("#scan-now");
  await shows(tab, "No locks found");
  await acquireLock(app.on, KEY);
  await tab.read(`location.hash = "q=invoice"`);
  await shows(tab, "Waiting for the next scan");
});

test("the result of one search doesn't stand for the next while its reply is late", async () => {
  await using app = await openApp(1);
  const { tab } = app;
  await app.search("refund");
  await app.skip(1_000);
  await shows(tab, "No locks match your search");
  await tab.read("void (window.fetch = () => new Promise(() => {}))");
  await tab.type("s");
  await shows(tab, "Searching for locks …");
});

test("on a small server, a search finds a new lock, and the page never mentions scans", async () => {
  await using app = await openApp(1);
  await acquireLock(app.on, KEY);
  await app.search("invoice");
  await shows(app.tab, "Searching for locks …");
  await app.skip(1_000);
  await shows(app.tab, KEY);
  const headlines = await app.headlines();
  assertEquals(headlines.filter((it) => isDenial(it) || /scan/.test(it)), []);
  assertEquals(await app.tab.read("window.wasOffered"), false);
});

const RESULTS = {
  invoice: "Nobody is waiting for the locks that match your search",
  refund: "No locks match your search",
};
for (const [text, headline] of Object.entries(RESULTS)) {
  test(`behind a load balancer, "${headline}" stays although only one process has scanned`, async () => {
    await using app = await openApp();
    const { on, tab, pages } = app;
    await app.skip(15 * LARGE_SCAN_MS);
    // The pause of this process ends later than that of the first.
    const second = lockPage(on);
    await fullView(second);
    pages.push(second);
    await acquireLock(on, KEY);
    await app.search(text);
    await app.skip(5 * LARGE_SCAN_MS);
    await shows(tab, headline);
    await tab.read("window.headlines = [window.head.innerText]");
    await app.polls(3);
    const headlines = await app.headlines();
    const texts = headlines.map((it) => it.replace(/\d+/, "N"));
    assertEquals(new Set(texts), new Set([`${headline} (last scan N s ago)`]));
    // The scan of the second process is a minute older.
    const ages = headlines.map((it) => Number(it.match(/\d+/)));
    assert(Math.max(...ages) - Math.min(...ages) < 60, String(ages));
    assertEquals(app.state.scans, 4);
  });
}

test("a page whose scan has timed out says why locks may be missing", async () => {
  const on = stub(memory(), { scansInOneStep: true });
  on.scan = (pattern) => {
    throw new LockBackendError(pattern, "the server did not reply");
  };
  const server = await servePage(lockPage(on));
  const tab = await openTab(server.url);
  try {
    await shows(tab, "The list is incomplete");
    await shows(tab, "Locks without waiters may be missing");
    await shows(tab, "search for its full key. (the server did not reply)");
  } finally {
    await tab.close();
    server.close();
  }
});

test("a page without locks shows its pattern, and says how to change it", async () => {
  const on = memory();
  await using _ = await acquireLock(on, "account:ann", { ttl: 600 });
  let finishScan = () => {};
  const scanned = new Promise<void>((resolve) => finishScan = resolve);
  const scan = on.scan!.bind(on);
  on.scan = async function* (pattern) {
    await scanned;
    yield* scan(pattern);
  };
  const server = await servePage(lockPage(on, { pattern: "job:*" }));
  const tab = await openTab(server.url);
  try {
    await shows(tab, "Searching for locks");
    finishScan();
    await shows(
      tab,
      'No locks found This page shows only keys that match "job:*"',
    );
    await shows(tab, "set the pattern option of lockPage()");
  } finally {
    finishScan();
    await tab.close();
    server.close();
  }
});

test("the page tells the application how long ago its user searched", async () => {
  const page = lockPage(memory());
  const idleTimes: Record<string, number> = {};
  const server = await servePage((request) => {
    const query = new URL(request.url).searchParams;
    if (query.has("q")) idleTimes[query.get("q")!] = Number(query.get("idle"));
    return page(request);
  });
  const tab = await openTab(server.url);
  try {
    await tab.read(
      "{ const later = Date.now() + 60_000; Date.now = () => later; }",
    );
    await until("the page has been idle", () => idleTimes[""] >= 60_000);
    await tab.click("#text");
    await tab.type("refund");
    await until("the page has searched", () => "refund" in idleTimes);
    assertEquals(idleTimes.refund, 0);
  } finally {
    await tab.close();
    server.close();
  }
});
