/** When `run` stops its command, although the lock is not lost yet. */
import { assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock } from "../../tests/support/fake_clock.ts";
import { test } from "../../tests/support/test.ts";
import { until } from "../../tests/support/until.ts";
import { watchLease } from "../src/lease_watch.ts";

test("a clock that is set forward within the lease leads to a renewal, and stops nothing", async () => {
  // No renewal is ever due by this clock.
  const clock = new FakeClock();
  const lock = await acquireLock(memory({ clock }), "k", { autoExtend: true });
  const wholeMs = lock.remainingMs;
  const reasons: string[] = [];
  const end = watchLease(lock, wholeMs - 10, (why) => reasons.push(why));
  const { now } = Date;
  try {
    Date.now = () => now() + 20_000;
    clock.stall(1);
    clock.stepWall(20_000);
    await until(
      "it has looked",
      () => lock.remainingMs === wholeMs || reasons[0],
    );
    assertEquals(reasons, []);
  } finally {
    Date.now = now;
    end();
    await lock.release();
  }
});
