/** However a lock on a quorum ends, it ends at that time, and the next waiter gets it. */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  LockBackendError,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

function start() {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const on = redlock(servers);
  /** Whether a waiter gets `k` within 3 s. */
  const isServed = async () => {
    const waiting = acquireLock(on, "k", { waitMs: 3_000, throwOnFail: false });
    await clock.advance(3_500);
    return await waiting !== null;
  };
  return { clock, servers, on, isServed };
}

test("the turn ends with several keys that are left to expire", async () => {
  const { on, isServed } = start();
  await acquireLock(on, ["k", "l"], { ttl: 1, waitMs: 1_000 });
  assert(await isServed());
});

test("the turn ends with a lease that was made shorter", async () => {
  const { on, isServed } = start();
  await (await acquireLock(on, "k", { waitMs: 1_000 })).extend(0.3);
  assert(await isServed());
});

test("a waiter goes on if the majority is away just when its turn comes", async () => {
  const { clock, servers, on } = start();
  const holder = await acquireLock(on, "k", { waitMs: 100 });
  const waiting = acquireLock(on, "k", { waitMs: 60_000 }).then(
    () => "held",
    String,
  );
  await settle();
  for (const server of servers.slice(1)) {
    const tryAcquire = server.tryAcquire.bind(server);
    server.tryAcquire = (claim) =>
      clock.now() < 800
        ? Promise.reject(new LockBackendError("k", "no answer"))
        : tryAcquire(claim);
  }
  await holder.release();
  await clock.advance(1_500);
  assertEquals(await waiting, "held");
});

test("a process that resumes a lock on too few servers gives those back", async () => {
  const { servers, on } = start();
  const json = (await acquireLock(on, "k")).toJSON();
  for (const i of [1, 2]) await servers[i].rename!(json, `rival ${i}`);
  assertEquals(
    await DistributedLock.resume(on, json).catch(({ reason }) => reason),
    "taken",
  );
  await settle();
  assertEquals((await inspectLock(servers[0], "k")).held, false);
});

for (const how of ["is slow", "has timed out"]) {
  test(`a server whose shorter lease ${how} has no vote on a longer one`, async () => {
    const { clock, servers: [, b, c], on } = start();
    const lock = await acquireLock(on, "k", { ttl: 10 });
    // By another connection of a pool, it comes after the next command.
    const extend = c.extend.bind(c);
    c.extend = (claims, atLeast) => {
      if (atLeast) return extend(claims, true);
      const late = new Promise<void>((go) => clock.setTimer(go, 50)).then(() =>
        extend(claims)
      );
      return how === "is slow"
        ? late
        : Promise.resolve([new LockBackendError("k", "no answer")]);
    };
    await lock.extend(1);
    b.extend = () => Promise.reject(new LockBackendError("k", "no answer"));
    await Promise.allSettled([lock.extend(30), clock.advance(1_500)]);
    const second = await acquireLock(on, "k", { throwOnFail: false });
    assertEquals(lock.isAcquired(), second === null);
  });
}

for (const delayMs of [5, 20]) {
  test(`no vote stays that arrives ${delayMs} ms after its lock got another owner`, async () => {
    const { clock, servers: [slow], on } = start();
    const { tryAcquire, rename } = slow;
    slow.tryAcquire = (claim) =>
      pause(clock, delayMs).then(() => tryAcquire.call(slow, claim));
    slow.rename = (...args) =>
      rename!.apply(slow, args).finally(() => pause(clock, 10));
    const json = (await acquireLock(on, "k")).toJSON();
    await (await DistributedLock.resume(on, json)).release();
    await clock.advance(100);
    assertEquals((await inspectLock(slow, "k")).held, false);
  });
}
