/** How often a lock is released again whose request may arrive once more. */
import FakeTimers from "@sinonjs/fake-timers";
import { assertEquals } from "@std/assert";

import { LateCopies } from "../../../src/backends/redis/late_copies.ts";
import type { Port } from "../../../src/clients/port.ts";
import { settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

/** The seconds after the end of a hold in which `release` is called. */
async function secondsOf(release: () => Promise<unknown>): Promise<number[]> {
  const time = FakeTimers.install({ toFake: ["setTimeout", "clearTimeout"] });
  try {
    const seconds: number[] = [];
    const copies = new LateCopies({} as Port);
    copies.expect("name", () => (seconds.push(time.now / 1_000), release()));
    copies.end("name");
    while (!copies.isEmpty) {
      time.tick(1_000);
      await settle();
    }
    return seconds;
  } finally {
    time.uninstall();
  }
}

test("it is released every second, eight times", async () => {
  const seconds = await secondsOf(() => Promise.resolve());
  assertEquals(seconds, [1, 2, 3, 4, 5, 6, 7, 8]);
});

test("while a release has no answer, only the last follows it", async () => {
  assertEquals(await secondsOf(() => new Promise(() => {})), [1, 8]);
});
