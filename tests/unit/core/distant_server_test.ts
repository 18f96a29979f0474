/** Short waits at a server that is well, but far away. */
import { assertEquals } from "@std/assert";

import { type Backend, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../src/core/util/clock.ts";
import { FakeClock } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

test("a slow grant is kept if there is no time to ask again", async () => {
  const clock = new FakeClock();
  const on: Backend = Object.assign(memory({ clock }), { isLocal: false });
  const [{ tryAcquire }, { enqueue }] = [on, on.queue!];
  on.tryAcquire = (claim) =>
    pause(clock, 700).then(() => tryAcquire.call(on, claim));
  on.queue!.enqueue = (all) =>
    pause(clock, 700).then(() => enqueue.call(on.queue, all));
  const call = withLock(on, "k", () => "ran", { ttl: 1, waitMs: 200 }).catch(
    String,
  );
  await clock.advance(3_000);
  assertEquals(await call, "ran");
});
