/** A lock that is handed over with a lease shorter than the wait for its resumption. */
import { assertEquals, assertStringIncludes } from "@std/assert";

import { inspectLock, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

test("withLock() knows within a short lease that nobody has resumed it", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const outcome = withLock(on, "k", (lock) => lock.toJSON(), { ttl: 0.6 })
    .then(() => "done", ({ message }) => message);
  await settle();
  await clock.advance(600);
  assertStringIncludes(await outcome, "nobody resumed it");
  assertEquals((await inspectLock(on, "k")).held, false);
});
