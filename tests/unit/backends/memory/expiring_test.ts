/** `memory()` frees what has expired, even if few values follow a burst. */
import { assert, assertEquals } from "@std/assert";

import { ExpiringMap } from "../../../../src/backends/memory/expiring.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { countAlive } from "../../../support/garbage.ts";
import { test } from "../../../support/test.ts";

const CALLS: Record<string, (values: ExpiringMap<object>) => unknown> = {
  read: (values) => values.get("other"),
  write: (values) => values.set("other", {}, 1_000),
};

for (const [name, call] of Object.entries(CALLS)) {
  test(`a later ${name} frees the expired values of a burst, and keeps the others`, async () => {
    const clock = new FakeClock();
    const values = new ExpiringMap<object>(clock);
    values.set("kept", ["kept"], 3_600_000);
    const burst = Array.from({ length: 300 }, (_, i) => {
      const value = {};
      values.set(String(i), value, 1_000);
      return new WeakRef(value);
    });
    await clock.advance(600_000);
    call(values);
    // The collector may take a few old words on the stack for references.
    const alive = await countAlive(burst);
    assert(alive < 10, `${alive} values are left`);
    assertEquals(values.get("kept")?.value, ["kept"]);
  });
}
