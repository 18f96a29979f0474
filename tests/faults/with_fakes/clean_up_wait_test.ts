/**
 * A cancelled call keeps the process alive during its clean-up. Otherwise Node would exit in the
 * middle of the call if the client has no socket left, and run no `finally`.
 */
import { assert, assertRejects } from "@std/assert";

import { acquireLock, type Backend, redlock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { test } from "../../support/test.ts";
import { never } from "../../support/models/fake_servers.ts";

/**
 * Aborts a waiting call after `fail` has broken its server, and asserts that the process stays
 * alive.
 */
async function giveUp(
  clock: FakeClock,
  on: Backend,
  fail: () => void,
): Promise<void> {
  await acquireLock(on, "b", { ttl: 600 });
  const stop = new AbortController();
  const { signal } = stop;
  const call = acquireLock(on, "b", { waitMs: Infinity, signal });
  const ended = assertRejects(() => call, Error, "SIGTERM");
  await settle();
  fail();
  stop.abort(new Error("SIGTERM"));
  await settle();
  assert(clock.keepsAlive);
  await Promise.all([ended, clock.advance(1_000)]);
}

test("the process stays alive while a request is withdrawn", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  await giveUp(clock, on, () => on.waitForDiscards = never);
});

test("the process stays alive while a quorum's turn is released", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  await giveUp(clock, redlock(servers), () => {
    for (const one of servers) one.release = one.queue!.release = never;
  });
});
