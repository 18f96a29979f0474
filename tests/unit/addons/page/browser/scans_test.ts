/** The status page says how far it has looked for locks. */
import { assert, assertEquals } from "@std/assert";

import {
  createScanNoticeIfNeeded,
  firstKeysThatFitUrl,
  formatLockCount,
  summarizeEmptyList,
  withAgeOfInfrequentScan,
  withNewestScanStatus,
} from "../../../../../src/addons/page/browser/scans.ts";
import type { View } from "../../../../../src/addons/page/view.ts";
import { test } from "../../../../support/test.ts";

const MIN = 60_000;

/** The empty list of a large server, which has just been scanned for this viewer. */
function view(more: Partial<View> = {}): View {
  return {
    pattern: "lock:*",
    total: 0,
    waiting: 0,
    isSearching: false,
    canRelease: false,
    rows: [],
    hasScanned: true,
    scanAgeMs: 2_000,
    scanPauseMs: 12 * MIN,
    nextScanMs: 12 * MIN,
    soonestScanMs: 0,
    ...more,
  };
}

test("the summary of a search gives no advice on options", () => {
  assertEquals(summarizeEmptyList(view(), "invoice"), [
    "No locks match your search",
    'This page shows only keys that match "lock:*".',
  ]);
});

test("an empty list is final only after a scan", () => {
  const wordsOf = (more: Partial<View>) => {
    return [summarizeEmptyList(view(more), "")[0], formatLockCount(view(more))];
  };
  assertEquals(wordsOf({}), ["No locks found", "0 locks"]);
  assertEquals(wordsOf({ hasScanned: false }), [
    "Waiting for the next scan",
    "0 locks so far",
  ]);
  assertEquals(wordsOf({ hasScanned: false, scanError: "too slow" }), [
    "The list is incomplete",
    "0 locks so far",
  ]);
  // The scan has found locks, but the page had no time to confirm them.
  assertEquals(wordsOf({ total: 3, isSearching: true }), [
    "Searching for locks …",
    "3 locks, searching …",
  ]);
});

test("the headline gives the age of a scan that is rare or old, unless it has failed", () => {
  const headlineOf = (more: Partial<View>) =>
    withAgeOfInfrequentScan("Locks", view(more));
  assertEquals(headlineOf({}), "Locks (last scan 2 s ago)");
  assertEquals(
    headlineOf({ scanPauseMs: 4_500, scanAgeMs: 8 * MIN }),
    "Locks (last scan 8 min ago)",
  );
  assertEquals(headlineOf({ scanAgeMs: undefined }), "Locks");
});

test("another process's newer scan counts only while the page shows all the locks that it found", () => {
  const replyOf = (keys: string[], more: Partial<View>) => ({
    ...view({ total: keys.length, ...more }),
    rows: keys.map((key) => ({ key, held: true, ageMs: 0, at: 0 })),
    ...{ search: "", searchId: "1", at: 0 },
  });
  const ageOf = (total: number, ...keys: string[]) =>
    withNewestScanStatus(
      replyOf(["a"], { total }),
      replyOf(keys, { scanAgeMs: 8 * MIN }),
    ).scanAgeMs;
  assertEquals(ageOf(1, "a", "b"), 2_000);
  assertEquals(ageOf(1, "b"), 8 * MIN);
  assertEquals(ageOf(2, "a"), 8 * MIN);
});

test("a list with results also states its age, because it may lack a newer lock", () => {
  const old = view({ total: 600, scanAgeMs: 8 * MIN, nextScanMs: 4 * MIN });
  assertEquals(createScanNoticeIfNeeded(old), {
    text:
      "The last scan for new locks started 8 min ago. The next scan starts in 4 min.",
    action: "Scan now",
    isEnabled: true,
  });
});

test("on a small server, the page mentions scans only after one has failed", () => {
  const small = { scanPauseMs: 4_500, nextScanMs: 100 };
  assertEquals(createScanNoticeIfNeeded(view(small)), undefined);
  assertEquals(
    createScanNoticeIfNeeded(view({ ...small, hasScanned: false })),
    undefined,
  );
  const failure = {
    hasScanned: false,
    scanAgeMs: undefined,
    scanError: "down",
  };
  assertEquals(
    createScanNoticeIfNeeded(view({ ...small, ...failure, nextScanMs: 4_000 })),
    {
      text: "The next scan starts in 4 s.",
      action: "Scan now",
      isEnabled: true,
    },
  );
});

test("the page doesn't mention a frequent scan just because the next poll is late", () => {
  const late = view({ scanPauseMs: 19_000, scanAgeMs: 21_000, nextScanMs: 0 });
  assertEquals(createScanNoticeIfNeeded(late), undefined);
  assertEquals(
    withAgeOfInfrequentScan("No locks found", late),
    "No locks found",
  );
});

test("long keys don't make the URL of a poll too long", () => {
  const keys = Array.from({ length: 50 }, (_, i) => `${i}${"ü".repeat(50)}`);
  const rows = keys.map((key) => ({ key, held: true, ageMs: 0 }));
  const kept = firstKeysThatFitUrl(view({ rows }));
  assertEquals(kept[0], keys[0]);
  assert(encodeURIComponent(kept.join()).length < 2_000);
});
