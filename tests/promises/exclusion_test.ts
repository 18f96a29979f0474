/**
 * Mutual exclusion: a lock has at most one holder. `tests/features` covers permits and shared
 * locks.
 */
import { assertEquals, assertFalse } from "@std/assert";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { acquireLock, inspectLock } from "@dreamer/utils/lock";
import { runCases, useStores } from "../contracts/stores.ts";
import { Closing } from "../support/closing.ts";
import { test } from "../support/test.ts";
import * as cases from "../contracts/cases/exclusion.ts";

const stores = useStores();
runCases(stores, cases);

for (const { name, spawn, waitWorld } of stores) {
  test(`${name}: processes hold the lock one at a time, and exit by themselves`, async () => {
    await using world = await waitWorld();
    const key = `processes:${name}`;
    const folder = mkdtempSync(join(tmpdir(), "lock-witness-"));
    try {
      await using all = new Closing();
      // Hold the lock until all of them are queued, so that they have to compete.
      const gate = await acquireLock(world.here.on, key, { ttl: 60 });
      const workers = [1, 2, 3].map(() =>
        all.use(spawn("compete", key, join(folder, "inside")))
      );
      await world.inLine(key, workers.length);
      await gate.release();
      for (const worker of workers) {
        await worker.next("done");
        assertEquals(await worker.exited, { code: 0, signal: null });
        assertEquals(worker.stderr, "", "nothing is printed");
      }
      assertFalse((await inspectLock(world.here.on, key)).held);
    } finally {
      rmSync(folder, { recursive: true });
    }
  });
}
