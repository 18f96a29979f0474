/** What may happen between the refusal of `once` and its look at the other run. */
import { assertEquals, assertRejects } from "@std/assert";

import { acquireLock, LockNotAcquiredError } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { test } from "../../tests/support/test.ts";
import {
  acquireOnce,
  RunByAnother,
  storeExitCode,
} from "../src/commands/once.ts";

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
});

for (const failures of [1, 2]) {
  test(`once takes no earlier run for this one after ${failures} failed reads`, async () => {
    const on = memory();
    const options = { ttl: 600, fencing: true };
    const earlier = await acquireLock(on, "k", options);
    await storeExitCode(on, earlier, 0, 0);
    await earlier.release();
    const failing = await acquireLock(on, "k", options);
    const results = on.results!;
    const read = results.read.bind(results);
    let reads = 0;
    results.read = async (key) => {
      if (++reads <= failures) throw new Error("The connection was cut");
      if (reads === 4) await failing.release();
      return await read(key);
    };
    const lock = await acquireOnce(
      on,
      { key: "k", keepMs: 1_000, waitMs: 60_000 },
      (waitMs, [signal]) => acquireLock(on, "k", { waitMs, signal }),
    );
    assertEquals(await lock.release(), true);
  });
}

test("once does not take the lease of a run that then ends for the end of --keep", async () => {
  const on = memory();
  const other = await acquireLock(on, "k", { ttl: 30, fencing: true });
  const inspect = on.inspect!.bind(on);
  on.inspect = (key) =>
    inspect(key).finally(async () => {
      await storeExitCode(on, other, 0, 600_000);
      // As at the end of `--keep`.
      await other.release();
    });
  await assertRejects(
    () =>
      acquireOnce(
        on,
        { key: "k", keepMs: 600_000, waitMs: 900_000 },
        (waitMs, [signal]) => acquireLock(on, "k", { waitMs, signal }),
      ),
    RunByAnother,
  );
});
