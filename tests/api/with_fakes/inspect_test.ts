/** `inspectLock()` corrects impossible durations. */
import { assertEquals } from "@std/assert";

import { inspectLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../support/test.ts";

test("inspectLock() reports no negative durations after the clock was set back", async () => {
  const here = memory();
  const owner = "somebody";
  const line = [{ owner, waitedMs: -5 }];
  const holders = [{ owner, leftMs: 9, heldMs: -5 }];
  here.inspect = () => Promise.resolve({ owner, heldMs: -5, line, holders });
  const info = await inspectLock(here, "k");
  assertEquals(
    [info.heldMs, info.holders![0].heldMs, info.line![0].waitedMs],
    [0, 0, 0],
  );
});
