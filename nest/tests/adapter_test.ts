/** The label that identifies an application as the holder of its locks. */
import { assertEquals } from "@std/assert";
import { hostname } from "node:os";
import process from "node:process";

import { inspectLock } from "@dreamer/utils/lock";
import { after, test, timersEnd } from "../../tests/support/test.ts";
import { memory, redisMutexLockAdapter } from "../mod.ts";

after(timersEnd);

const allowTimers = "they are checked after the last test";

async function labelOf(options: { label?: string }) {
  const client = memory();
  const mutex = redisMutexLockAdapter({
    client,
    lockPrefix: "app",
    ...options,
  });
  return await mutex.withLock(
    "report",
    async () => (await inspectLock(client, "app:lock-report")).label,
  );
}

test("redisMutexLockAdapter() labels locks with host and process", async () => {
  assertEquals(await labelOf({}), `${hostname()} pid ${process.pid}`);
}, { allowTimers });

test("redisMutexLockAdapter() keeps a custom label", async () => {
  assertEquals(await labelOf({ label: "reports" }), "reports");
}, { allowTimers });
