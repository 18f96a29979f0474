/** What may happen between the refusal of `once` and its look at the other run. */
import { assertEquals, assertRejects } from "@std/assert";

import { acquireLock, LockNotAcquiredError } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../tests/support/test.ts";
import { acquireOnce } from "../src/once.ts";

test("once ends though the exit code of the other run never arrives", async () => {
  const on = memory();
  on.results!.read = () => new Promise(() => {});
  await using _ = await acquireLock(on, "k", { ttl: 600 });
  const job = { key: "k", keepMs: 60_000, waitMs: 0 };
  await assertRejects(
    () => acquireOnce(on, job, () => acquireLock(on, "k")),
    LockNotAcquiredError,
  );
});

test("once runs if --keep ends right after its refusal", async () => {
  const on = memory();
  const kept = await acquireLock(on, "k", { ttl: 600 });
  const acquire = () => acquireLock(on, "k").finally(() => kept.release());
  const job = { key: "k", keepMs: 60_000, waitMs: 0 };
  const lock = await acquireOnce(on, job, acquire);
  assertEquals(await lock.release(), true);
}, { allowTimers: "the limit of a read ends with the program" });
