/** Tests in a real browser that the keyboard focus follows a lock through the status page's headline. */
import { assert } from "@std/assert";

import { acquireLock, forceRelease } from "@dreamer/utils/lock";
import { test } from "../../support/test.ts";
import { shows, type Tab } from "../../support/web/browser.ts";
import {
  holdJobsAndHungLock,
  HUNG,
  LABEL,
  openPage,
  useBrowser,
} from "../../support/web/page_world.ts";

useBrowser();

const focusOn = (tab: Tab, selector: string) =>
  tab.read(`document.querySelector('${selector}').focus()`);

const hasFocus = (tab: Tab, selector: string) =>
  tab.read(`document.activeElement.matches('${selector}')`);

test("the focus follows a lock out of the folded part of the list", async () => {
  const { clock, on } = await holdJobsAndHungLock(12);
  await using page = await openPage(on);
  const { tab } = page;
  await shows(tab, "and 3 more");
  await tab.click("#unfold");
  await focusOn(tab, `#folded [data-key="${HUNG}"]`);
  acquireLock(on, HUNG, { waitMs: Infinity }).catch(() => {});
  await clock.advance(2_000);
  await shows(tab, `${HUNG} ${LABEL} for 3 min 1 waiter`);
  assert(await hasFocus(tab, `#listed [data-key="${HUNG}"]`));
});

test("the focus follows a lock into the folded part of the list, which opens", async () => {
  const { clock, on } = await holdJobsAndHungLock(10);
  await using page = await openPage(on);
  const { tab } = page;
  await shows(tab, "and 1 more");
  await focusOn(tab, `#listed [data-key="lock:job:19"]`);
  acquireLock(on, HUNG, { waitMs: Infinity }).catch(() => {});
  await clock.advance(2_000);
  await shows(tab, `${HUNG} ${LABEL} for 3 min 1 waiter`);
  assert(await hasFocus(tab, `[open] [data-key="lock:job:19"]`));
});

test("the focus follows a lock between the list and the headline's button", async () => {
  const { clock, on } = await holdJobsAndHungLock(1);
  await using page = await openPage(on);
  const { tab } = page;
  await shows(tab, "2 locks may need attention");
  await focusOn(tab, `#listed [data-key="${HUNG}"]`);
  await forceRelease(on, "lock:job:10");
  await shows(tab, `${HUNG} has been held for`);
  assert(await hasFocus(tab, "#show"));
  await acquireLock(on, "lock:other", { autoExtend: true });
  await clock.advance(120_000);
  await shows(tab, "2 locks may need attention");
  assert(await hasFocus(tab, `#listed [data-key="${HUNG}"]`));
});

test(`the focus moves to the headline when "and 1 more" disappears`, async () => {
  const { on } = await holdJobsAndHungLock(10);
  await using page = await openPage(on);
  const { tab } = page;
  await shows(tab, "and 1 more");
  await focusOn(tab, "#unfold");
  await forceRelease(on, HUNG);
  await shows(tab, "10 locks may need attention");
  assert(await hasFocus(tab, "#head"));
});
