/** `latestTickAt()` finds the scheduled time of a cron job's call, even if the call is late. */
import { assertEquals } from "@std/assert";

import { test } from "../../tests/support/test.ts";
import { latestTickAt } from "../src/tick.ts";

const at = (time: string) => Date.parse(`2026-12-21T${time}Z`);

for (
  const [pattern, now, tick] of [
    ["0 3 * * *", "03:00:00.004", "03:00:00"],
    ["0 3 * * *", "03:00:59.999", "03:00:00"],
    ["0 0 3 * * *", "03:00:07", "03:00:00"],
    ["30 * * * * *", "03:01:04", "03:00:30"],
    ["* * * * * *", "03:00:07.9", "03:00:07"],
    ["*/5 * * * * *", "03:00:07", "03:00:05"],
    ["5/20 * * * * *", "03:00:04", "02:59:45"],
    ["10-12,40 * * * * *", "03:00:20", "03:00:12"],
    ["@hourly", "03:00:02", "03:00:00"],
    ["@secondly", "03:00:02.5", "03:00:02"],
    ["0 3 * * *", "03:01:03", "03:00:00"],
    ["20 55 2 * * *", "03:04:03", "02:55:20"],
    ["0 */5 * * * *", "03:09:59", "03:05:00"],
    ["@daily", "00:02:00", "00:00:00"],
    ["@minutely", "03:02:30", "03:02:00"],
  ]
) {
  test(`a call of "${pattern}" at ${now} belongs to the tick at ${tick}`, () => {
    assertEquals(latestTickAt(pattern, at(now), { timeZone: "UTC" }), at(tick));
  });
}

test("the tick of a job for a single date is that date", () => {
  assertEquals(latestTickAt(new Date(at("03:00:00")), 0), at("03:00:00"));
});

test("a late call finds its tick in a time zone with a half-hour offset", () => {
  const zones = [{ timeZone: "Asia/Kolkata" }, { utcOffset: -210 }];
  for (const zone of zones) {
    assertEquals(
      latestTickAt("0 * * * *", at("03:32:10"), zone),
      at("03:30:00"),
    );
  }
});

test("in an unrecognized time zone, a call counts as at most a minute late", () => {
  for (const zone of [{ timeZone: "UTC+5:30" }, { utcOffset: "+05:30" }]) {
    assertEquals(
      latestTickAt("0 * * * *", at("03:30:10"), zone),
      at("03:30:00"),
    );
  }
});

test("a call that the scheduler has moved is not mistaken for the previous tick", () => {
  const zone = { timeZone: "UTC" };
  assertEquals(
    latestTickAt("59 1,2 * * *", at("02:00:00.004"), zone, at("01:59:00")),
    at("02:00:00"),
  );
  assertEquals(latestTickAt("0 3 * * *", at("10:20:00"), zone), at("10:20:00"));
});
