/** A call with `waitMs` waits through an outage if the server replied shortly before it started. */
import { assertEquals } from "@std/assert";

import {
  acquireLock,
  type Backend,
  LockBackendError,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { stub } from "../../support/stub.ts";
import { test } from "../../support/test.ts";

/** Returns the outcome of a call that starts `idleMs` after a release, and meets a 5 s outage. */
async function outcome(count: number, heldMs: number, idleMs: number) {
  const clock = new FakeClock();
  const servers: Backend[] = Array.from(
    { length: count },
    () => stub(memory({ clock }), { isLocal: false }),
  );
  const on = count === 1 ? servers[0] : redlock(servers);
  const lock = await acquireLock(on, "first", { ttl: 60 });
  await clock.advance(heldMs);
  await lock.release();
  await clock.advance(idleMs);
  let isAway = true;
  const failing = <R, T>(send: (request: R) => Promise<T>) => (request: R) =>
    isAway ? Promise.reject(new LockBackendError("k", "away")) : send(request);
  for (const server of servers.slice(0, 2)) {
    server.tryAcquire = failing(server.tryAcquire.bind(server));
    server.queue!.enqueue = failing(server.queue!.enqueue.bind(server.queue));
  }
  const ending = withLock(on, "k", () => "ran", { waitMs: 60_000 })
    .catch((error) => error.name);
  await clock.advance(5_000);
  isAway = false;
  await clock.advance(20_000);
  return await Promise.race([ending, settle().then(() => "waits")]);
}

for (const [what, count] of [["one server", 1], ["a quorum", 3]] as const) {
  test(`${what}: a call that starts just after a grant or a release waits through an outage`, async () => {
    assertEquals(await outcome(count, 0, 300), "ran");
    assertEquals(await outcome(count, 10_000, 300), "ran");
  });

  test(`${what}: a call that starts over 2 seconds after the last reply fails in an outage`, async () => {
    assertEquals(await outcome(count, 0, 2_100), "LockBackendError");
  });
}
