/** Tests what a double click or double tap does on the status page, in a real browser. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, inspectLock } from "@dreamer/utils/lock";
import { test } from "../../support/test.ts";
import { shows, type Tab, type TabOptions } from "../../support/web/browser.ts";
import {
  holdJobsAndHungLock,
  HUNG,
  LABEL,
  openPage,
  useBrowser,
} from "../../support/web/page_world.ts";

useBrowser();

const RELEASED = `Released the hold of ${LABEL} on ${HUNG}.`;

/** Opens a page that lists `HUNG`, which has a waiter, above the locks of nine jobs. */
async function openList(options: TabOptions) {
  const { clock, on } = await holdJobsAndHungLock(9);
  acquireLock(on, HUNG, { waitMs: Infinity }).catch(() => {});
  await clock.advance(2_000);
  const page = await openPage(on, "", options);
  await shows(page.tab, "10 locks may need attention");
  return { ...page, on };
}

/** Chooses `HUNG` in the list, with a click at the time 0. */
async function chooseHungLock(tab: Tab): Promise<void> {
  await tab.clickAt(`header [data-key="${HUNG}"]`, 0);
  await shows(tab, `Held by ${LABEL}`);
}

for (const pauseMs of [250, 420]) {
  test(`the result of a release stays in view after a second tap ${pauseMs} ms later`, async () => {
    await using page = await openList({ width: 390, height: 720 });
    const { tab } = page;
    await chooseHungLock(tab);
    await tab.clickAt("#rows .free", 1_000);
    await tab.clickAt("#yes", 2_000);
    await shows(tab, `${RELEASED} Dismiss 9 locks may need attention`);
    const url = await tab.read("location.href");
    await tab.clickAt("#listed button", 2_000 + pauseMs);
    assertEquals(await tab.read("[location.href, scrollY]"), [url, 0]);
    await tab.clickAt("#listed button", 4_000);
    await shows(tab, "Held by job");
  });
}

for (const [gesture, width] of [["tap", 390], ["click", 1_200]] as const) {
  test(`a double or triple ${gesture} on a listed lock opens nothing else`, async () => {
    await using page = await openList({ width, height: 500 });
    const { tab } = page;
    await chooseHungLock(tab);
    for (const atMs of [300, 600]) {
      await tab.clickAt("#rows .free", atMs);
      assertEquals(await tab.read("document.activeElement.innerText"), HUNG);
    }
    await tab.clickAt("#rows .free", 3_000);
    await shows(tab, `Release ${HUNG}?`);
  });

  test(`a double or triple ${gesture} releases nothing, even if it lands on the dialog's button`, async () => {
    await using page = await openList({ width });
    const { tab, on } = page;
    await chooseHungLock(tab);
    for (const [i, selector] of ["#rows .free", "#yes", "#yes"].entries()) {
      await tab.clickAt(selector, 1_000 + i * 300);
      assert(await tab.read("window.yes.checkVisibility()"));
    }
    assertEquals((await inspectLock(on, HUNG)).label, LABEL);
    await tab.clickAt("#yes", 3_000);
    await shows(tab, RELEASED);
  });

  test(`a quick second ${gesture} counts if the first has moved nothing`, async () => {
    await using page = await openList({ width, height: 2_000 });
    const { tab } = page;
    await tab.clickAt("#head", 0);
    await tab.clickAt(`header [data-key="${HUNG}"]`, 300);
    await shows(tab, `Held by ${LABEL}`);
  });
}

test("the keyboard works immediately after a click that has moved the page", async () => {
  await using page = await openList({ height: 500 });
  const { tab } = page;
  // The click's time is ahead of the keys' times, so they are early however busy the machine is.
  await tab.clickAt(`header [data-key="${HUNG}"]`, 600_000);
  await tab.press("Tab");
  await tab.press("Enter");
  await shows(tab, `Release ${HUNG}?`);
});

test("a double click selects a word, in the list and in a row", async () => {
  await using page = await openList({ height: 2_000 });
  const { tab } = page;
  for (const parent of ["#listed", "#rows"]) {
    await tab.read("getSelection().empty()");
    await tab.doubleClick(`${parent} > li:last-child p b`);
    assertEquals(await tab.read("String(getSelection())"), "job");
  }
});
