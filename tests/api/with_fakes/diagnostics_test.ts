/** `diagnostics()` publishes each event once, even if its user forgets to call it. */
import { assertEquals } from "@std/assert";
import { subscribe, unsubscribe } from "node:diagnostics_channel";

import { type LockEvent, withLock } from "@dreamer/utils/lock";
import { diagnostics, lockChannels } from "@dreamer/utils/lock/diagnostics";
import { memory } from "@dreamer/utils/lock/memory";
import { settle } from "../../support/time/fake_clock.ts";
import { test } from "../../support/test.ts";

const OBSERVERS = {
  "diagnostics()": diagnostics(),
  "diagnostics without the call": diagnostics,
  "diagnostics as a factory that gets an argument": [null].map(diagnostics)[0],
};

for (const [name, onEvent] of Object.entries(OBSERVERS)) {
  test(`${name} publishes an event once`, async () => {
    const keys: string[] = [];
    const record = (event: unknown) => keys.push((event as LockEvent).key);
    subscribe(lockChannels.acquired, record);
    try {
      await withLock(memory({ onEvent }), "lock:report", () => {});
      await settle();
    } finally {
      unsubscribe(lockChannels.acquired, record);
    }
    assertEquals(keys, ["lock:report"]);
  });
}
