/**
 * Accurate status: a handle stops reporting a lock as held before its lease ends on the server.
 */
import { assert, assertEquals, assertFalse } from "@std/assert";

import { acquireLock, type IoredisClient, redis } from "@dreamer/utils/lock";
import { runCases, useStores } from "../contracts/stores.ts";
import { PATIENT } from "../contracts/wait_suite.ts";
import { runtimeClients } from "../support/clients.ts";
import { FakeClock } from "../support/fake_clock.ts";
import { startRedis } from "../support/redis_server.ts";
import { test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";
import { withClock } from "../support/with_clock.ts";
import * as cases from "../contracts/cases/status.ts";

const stores = useStores();
runCases(stores, cases);

test.sideBySide(
  stores.map(({ name, connect, spawn }) => [
    `${name}: a paused process sees the loss at its first check, before any timer fires`,
    async () => {
      await using it = await connect();
      const key = `paused:${name}`;
      await using holder = spawn("watch", key);
      await holder.next("held");
      holder.kill("SIGSTOP");
      const lock = await acquireLock(it.on, key, PATIENT);
      const acquiredAt = Date.now();
      holder.kill("SIGCONT");
      const { lastHeld, aborted } = await holder.next("lost");
      assert(Number(lastHeld) <= acquiredAt, "two holders at one time");
      assertEquals(aborted, true, "the signal has not aborted");
      assertEquals(await lock.release(), true);
    },
  ]),
  timersEnd,
  { atOnce: 6 },
);

for (const { name, open } of runtimeClients) {
  test(`${name}: after a jump of the wall clock, a lock without an expiry is confirmed as held`, async () => {
    await using server = await startRedis();
    await using it = await open(server.url);
    const clock = new FakeClock();
    const on = withClock(redis(it.client as IoredisClient), clock);
    const lock = await acquireLock(on, "doubt", { ttl: 30 });
    const { signal } = lock;
    assertEquals(await server.command("PERSIST", "doubt"), 1);
    clock.stepWall(3_600_000);
    assertFalse(lock.isAcquired(), "held before the server was asked");
    await until("the server has been asked", () => lock.isAcquired());
    assertFalse(signal.aborted);
    lock.assertHeld();
    assert(lock.remainingMs > 60_000);
    assertEquals(await lock.release(), true);
  });
}
