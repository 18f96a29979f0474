/** Background statements are sent a few at a time, and none blocks the others. */
import FakeTimers from "@sinonjs/fake-timers";
import { assertEquals } from "@std/assert";

import { BackgroundLimiter } from "../../../../src/backends/postgres/background_limiter.ts";
import { test } from "../../../support/test.ts";

const STATEMENTS: Record<string, () => Promise<unknown>> = {
  "succeed": () => Promise.resolve(),
  "fail": () => Promise.reject(new Error("refused")),
  "get no reply": () => new Promise(() => {}),
};

for (const [outcome, statement] of Object.entries(STATEMENTS)) {
  test(`statements that ${outcome} make room for the next`, async () => {
    const clock = FakeTimers.install({
      toFake: ["setTimeout", "clearTimeout"],
    });
    const limiter = new BackgroundLimiter({
      mayHoldAnyLock: () => true,
      isShuttingDown: false,
    });
    const all = Array.from({ length: 101 }, (_, i) => i);
    try {
      for (let round = 0; round < 2; round++) {
        const sent: number[] = [];
        for (const i of all) {
          limiter.sendWhenBelowLimit(() => (sent.push(i), statement())).catch(
            () => {},
          );
        }
        assertEquals(sent.length, 100);
        await clock.tickAsync(0);
        assertEquals(sent.length, outcome === "get no reply" ? 100 : 101);
        await clock.runAllAsync();
        assertEquals(sent, all);
      }
    } finally {
      clock.uninstall();
    }
  });
}

test("more statements are sent concurrently if no lock is held, and all after releaseAll()", async () => {
  for (const isClosed of [false, true]) {
    const limiter = new BackgroundLimiter({
      mayHoldAnyLock: () => false,
      isShuttingDown: isClosed,
    });
    let sent = 0;
    const all = Array.from(
      { length: 1_500 },
      () => limiter.sendWhenBelowLimit(() => Promise.resolve(sent++)),
    );
    assertEquals(sent, isClosed ? 1_500 : 1_000);
    await Promise.all(all);
    assertEquals(sent, 1_500);
  }
});
