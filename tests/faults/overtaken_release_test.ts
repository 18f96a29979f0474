/**
 * A release also enqueues the next waiter of its process. That one gives up, and its withdrawal
 * arrives first, as by another connection of a pool.
 */
import { assertEquals, assertRejects } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { direct } from "../support/direct.ts";
import { FakeClock } from "../support/fake_clock.ts";
import { startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";

const FAULTS = {
  "its answer is lost": () => Promise.reject(new Error("Command timed out")),
  "it is sent again": (send: () => Promise<unknown>) => send(),
};

for (const [name, fault] of Object.entries(FAULTS)) {
  test(`a release grants nothing to a waiter that has given up, if ${name}`, async () => {
    await using server = await startRedis();
    const waiter = new AbortController();
    let holder = "";
    const on = direct(server, {
      async eval(lua, keys, args) {
        const send = () =>
          server.command("EVAL", lua, keys.length, ...keys, ...args);
        const [owner, , next] = args;
        if (!holder || owner !== holder || !next) return await send();
        await server.command("PING");
        waiter.abort();
        await on.discarded();
        await send();
        return await fault(send);
      },
    });
    // With time standing still, the waiter does not enqueue itself before the release.
    Object.assign(on, { clock: new FakeClock() });
    const lock = await acquireLock(on, "k", { ttl: 60, waitMs: 60_000 });
    holder = lock.owner;
    // With another ttl, there is no local hand-off.
    const options = { ttl: 90, waitMs: 60_000, signal: waiter.signal };
    const waiting = assertRejects(() => acquireLock(on, "k", options));
    await server.command("PING");
    await Promise.allSettled([lock.release()]);
    await waiting;
    await on.discarded();
    assertEquals(await server.command("EXISTS", "k", "{k}:line"), 0);
  });
}
