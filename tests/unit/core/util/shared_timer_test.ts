/** A shared timer can be moved, notices fake timers, and has a backup. */
import { assertEquals } from "@std/assert";

import { SharedTimer } from "../../../../src/core/util/shared_timer.ts";
import type { Clock } from "../../../../src/core/util/clock.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { stub } from "../../../support/stub.ts";
import { test } from "../../../support/test.ts";

test("a timer that is set again fires only at the new time", async () => {
  const clock = new FakeClock();
  const firedAt: number[] = [];
  const timer = new SharedTimer(clock, () => firedAt.push(clock.now()));
  timer.setDueAt(100);
  timer.setDueAt(300);
  await clock.advance(1_000);
  assertEquals(firedAt, [300]);
});

test("a timer has to be set again once fake timers have replaced its own", () => {
  const clock = new FakeClock();
  stub<Clock>(clock, { timers: "real" });
  const timer = new SharedTimer(clock, () => {});
  timer.setDueAt(100);
  assertEquals(
    [timer.wouldFireLaterThan(50), timer.wouldFireLaterThan(200)],
    [true, false],
  );
  stub<Clock>(clock, { timers: "fake" });
  assertEquals(timer.wouldFireLaterThan(200), true);
});

test("after a stall, the backup of a dead timer fires once replies have been read", async () => {
  const clock = new FakeClock();
  const order: string[] = [];
  const neverFire = () => () => {};
  const timer = new SharedTimer(clock, () => order.push("backup"), neverFire);
  timer.setDueAt(0);
  const end = timer.startBackupTimer();
  // This runs in the same turn of the event loop, before anything is read.
  clock.setTimer(() => order.push("timer"), 300);
  clock.stall(1_000);
  await clock.advance(0);
  assertEquals(order, ["timer", "backup"]);
  end();
  assertEquals(clock.pending, 0);
});
