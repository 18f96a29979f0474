/** The status page keeps finding new locks after a stall or a clock change. */
import FakeTimers from "@sinonjs/fake-timers";
import { assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { lockPage } from "@dreamer/utils/lock/page";
import { FakeClock } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

for (const fault of ["its clock was set back", "a search stalled"]) {
  test(`the page shows a new lock after ${fault}`, async () => {
    const here = memory({ clock: new FakeClock() });
    const page = lockPage(here);
    const clock = FakeTimers.install({ toFake: ["performance", "Date"] });
    const totalAfter = async (ms: number) => {
      clock.tick(ms);
      const response = await page(
        new Request("http://locks.example/?part=data"),
      );
      return (await response.json()).total;
    };
    try {
      await totalAfter(0);
      const scan = here.scan!.bind(here);
      here.scan = (pattern) => {
        if (fault.includes("stall")) clock.tick(2_000);
        return scan(pattern);
      };
      await totalAfter(5_000);
      if (fault.includes("clock")) clock.setSystemTime(Date.now() - 3_600_000);
      await using _ = await acquireLock(here, "lock:new");
      assertEquals(await totalAfter(5_000), 1);
    } finally {
      clock.uninstall();
    }
  });
}

test("the page searches again within a minute if its first search stalled", async () => {
  const here = memory({ clock: new FakeClock() });
  const page = lockPage(here);
  const clock = FakeTimers.install({ toFake: ["performance", "Date"] });
  const scan = here.scan!.bind(here);
  let searches = 0;
  here.scan = (pattern) => {
    if (++searches === 1) clock.tick(2_000);
    return scan(pattern);
  };
  try {
    for (let i = 0; i < 12 && searches < 2; i++) {
      await page(new Request("http://locks.example/?part=data"));
      clock.tick(5_000);
    }
    assertEquals(searches, 2);
  } finally {
    clock.uninstall();
  }
});
