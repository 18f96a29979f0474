/** The fencing tokens of holders that share a lock in `memory()`. */
import { assert } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

test("holders that enter together after an expiry have rising tokens", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  await acquireLock(on, "k", { ttl: 1 });
  const options = { shared: true, fencing: true, waitMs: 9_000 };
  const waiting = [0, 1, 2].map(() => acquireLock(on, "k", options));
  await clock.advance(2_000);
  const [a, b, c] = (await Promise.all(waiting)).map((it) => it.fencingToken!);
  assert(a < b && b < c, `${[a, b, c]}`);
});
