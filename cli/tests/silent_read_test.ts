/** `once` on a server that goes away between its refusal and the look at the other run. */
import { assertRejects } from "@std/assert";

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
