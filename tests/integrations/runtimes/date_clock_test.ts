/**
 * `dateClock` follows fake timers that leave `performance` alone. These tests have their own file,
 * because the timers of node:test cancel the wrong timer if an earlier test has left one behind.
 */
import { mock } from "node:test";
import { setImmediate } from "node:timers/promises";
import FakeTimers from "@sinonjs/fake-timers";
import { assertEquals } from "@std/assert";

import { acquireLock, releaseAll, withLock } from "@dreamer/utils/lock";
import { dateClock, memory } from "@dreamer/utils/lock/memory";
import { test } from "../../support/test.ts";

function installMock() {
  mock.timers.enable({ apis: ["setTimeout", "Date"] });
  return {
    tick: (ms: number) => mock.timers.tick(ms),
    uninstall: () => mock.timers.reset(),
  };
}

const kinds = {
  "node:test": installMock,
  "node:test, for a second time": installMock,
  "sinon, faking as much as FakeTime": () =>
    FakeTimers.install({ toFake: ["setTimeout", "clearTimeout", "Date"] }),
};

for (const [name, install] of Object.entries(kinds)) {
  test(`leases, renewals and waits follow fake time: ${name}`, async () => {
    const fake = install();
    try {
      const on = memory({ clock: dateClock });
      const renewed = await acquireLock(on, "a", { ttl: 10, autoExtend: true });
      await acquireLock(on, "b", { ttl: 10 });
      let grantedAt = NaN;
      const waiting = withLock(on, "b", () => grantedAt = Date.now(), {
        waitMs: 20_000,
      });
      for (let ms = 0; ms < 30_000; ms += 100) {
        fake.tick(100);
        await setImmediate();
      }
      assertEquals(Math.round(grantedAt / 1_000), 10);
      assertEquals(await renewed.release(), true);
      await waiting;
    } finally {
      fake.uninstall();
    }
  });
}

test("releaseAll() frees a leftover lock although nobody advances the time", async () => {
  const fake = installMock();
  try {
    const on = memory({ clock: dateClock });
    await acquireLock(on, "left");
    assertEquals((await releaseAll(on)).released, 1);
  } finally {
    fake.uninstall();
  }
});
