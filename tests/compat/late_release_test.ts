/** `RedlockInstance.release()` after one that had no answer in time. */
import { assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { RedlockInstance } from "@dreamer/utils/lock/redlock";
import { pause } from "../../src/core/util/clock.ts";
import { FakeClock } from "../support/fake_clock.ts";
import { test } from "../support/test.ts";

test("a release that has succeeded late is not taken for a loss", async () => {
  const clock = new FakeClock();
  const on = Object.assign(memory({ clock }), { isLocal: false });
  const lock = new RedlockInstance(await acquireLock(on, "k", { ttl: 600 }));
  const release = on.release.bind(on);
  on.release = (hold) => pause(clock, 6_000).then(() => release(hold));
  const first = lock.release();
  await clock.advance(7_000);
  assertEquals([await first, await lock.release()], [false, true]);
});
