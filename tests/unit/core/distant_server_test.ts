/** Short waits at a server that is well, but far away. */
import { assertEquals } from "@std/assert";

import { acquireLock, type Backend, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../src/core/common/clock.ts";
import { FakeClock } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

/** A server at which it takes 450 ms to subscribe. */
function distant(): { clock: FakeClock; on: Backend } {
  const clock = new FakeClock();
  const on: Backend = Object.assign(memory({ clock }), { isLocal: false });
  const { subscribe } = on.queue!;
  on.queue!.subscribe = (listener) =>
    pause(clock, 450).then(() => subscribe.call(on.queue, listener));
  return { clock, on };
}

for (const [releasedAt, waitMs] of [[100, 400], [400, 600]]) {
  test(`a wait of ${waitMs} ms gets a lock that is released while it subscribes`, async () => {
    const { clock, on } = distant();
    const held = await acquireLock(on, "k");
    const call = withLock(on, "k", () => "ran", { waitMs }).catch(String);
    await clock.advance(releasedAt);
    await held.release();
    await clock.advance(1_000);
    assertEquals(await call, "ran");
  });
}

test("a slow grant is kept if there is no time to ask again", async () => {
  const { clock, on } = distant();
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
