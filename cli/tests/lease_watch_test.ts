/** What `run` makes of a sleep of the machine. */
import { assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock } from "../../tests/support/fake_clock.ts";
import { test } from "../../tests/support/test.ts";
import { until } from "../../tests/support/until.ts";
import { release } from "../src/hold.ts";
import { watchLease } from "../src/lease_watch.ts";

test("a sleep within the lease leads to a renewal, and stops nothing", async () => {
  // No renewal is ever due by this clock.
  const clock = new FakeClock();
  const options = { ttl: 3_600, autoExtend: true };
  const lock = await acquireLock(memory({ clock }), "k", options);
  const wholeMs = lock.remainingMs;
  const reasons: string[] = [];
  const end = watchLease(lock, 20_000, (why) => reasons.push(why));
  const { now } = Date;
  try {
    Date.now = () => now() + 3_590_000;
    clock.stall(1);
    clock.suspend(3_590_000);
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

test("after a sleep beyond the lease, a release without an answer is a loss", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await acquireLock(on, "k");
  on.release = on.inquire = () => new Promise<never>(() => {});
  clock.suspend(60_000);
  assertEquals((await release(lock, 1))?.reason, "unreachable");
});
