/** Resuming a lock on a quorum leaves no votes behind. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  LockBackendError,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { test } from "../../../support/test.ts";
import { localQuorum, testQuorum } from "../../../support/models/quorum.ts";

testQuorum("resume() uses the lease that is left on a majority", async (q) => {
  const lock = await q.acquire();
  await settle();
  const hold = { key: "k", owner: lock.owner };
  for (const [i, server] of q.servers.entries()) {
    await server.inner.extend([{ ...hold, ttlMs: 10_000 * (i + 1) }]);
  }
  assertEquals(await q.on.inquire(hold), {
    verdict: "done",
    leftMs: 10_000,
    longestMs: 20_000,
  });
  q.are("down");
  assertEquals(await q.on.inquire(hold), {
    verdict: "done",
    leftMs: 20_000,
    longestMs: 30_000,
  });
  await q.recover();
  const resumed = await DistributedLock.resume(
    q.on,
    JSON.stringify(lock.handOver()),
  );
  assert(resumed.isAcquired());
  await resumed.release();
  assertEquals((await q.on.inquire(hold)).verdict, "absent");
  q.are("down", "down");
  await assertRejects(() => q.on.inquire(hold), LockBackendError);
});

test("resume() releases its votes if it gets no majority", async () => {
  const { servers, on } = localQuorum();
  const json = (await acquireLock(on, "k")).handOver();
  for (const i of [1, 2]) await servers[i].rename!(json, `rival ${i}`);
  assertEquals(
    await DistributedLock.resume(on, json).catch(({ reason }) => reason),
    "taken",
  );
  await settle();
  assertEquals((await inspectLock(servers[0], "k")).held, false);
});

for (const delayMs of [5, 20]) {
  test(`a vote that arrives ${delayMs} ms after resume() has changed the owner is released`, async () => {
    const { clock, servers: [slow], on } = localQuorum();
    const { tryAcquire, rename } = slow;
    slow.tryAcquire = (claim) =>
      pause(clock, delayMs).then(() => tryAcquire.call(slow, claim));
    slow.rename = (...args) =>
      rename!.apply(slow, args).finally(() => pause(clock, 10));
    const json = (await acquireLock(on, "k")).handOver();
    await (await DistributedLock.resume(on, json)).release();
    await clock.advance(100);
    assertEquals((await inspectLock(slow, "k")).held, false);
  });
}

test("the previous owner's vote is released on a server that missed resume()", async () => {
  const servers = [memory(), memory(), memory()];
  const quorum = redlock(servers);
  const json = (await acquireLock(quorum, "k", { ttl: 600 })).handOver();
  servers[2].rename = () => Promise.reject(new LockBackendError("k", "cut"));
  await (await DistributedLock.resume(quorum, json)).release();
  assertEquals((await inspectLock(servers[2], "k")).held, false);
});

test("resume() doesn't clean up the votes of a custom owner, which may hold the lock again", async () => {
  const servers = [memory(), memory(), memory()];
  const quorum = redlock(servers);
  const lock = new DistributedLock(quorum, "k", "me", 600);
  await lock.acquire();
  const discarded: string[] = [];
  servers[2].rename = () => Promise.reject(new LockBackendError("k", "cut"));
  servers[2].discard = ({ owner }) => void discarded.push(owner);
  await DistributedLock.resume(quorum, lock.handOver());
  assertEquals(discarded, []);
});

test("a lock is released if its owner changes after resume() has failed", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const quorum = redlock(servers);
  const json = JSON.stringify(
    (await acquireLock(quorum, "k", { ttl: 600 })).handOver(),
  );
  for (const server of servers) {
    const { rename } = server;
    server.rename = async (...args) => {
      await new Promise<void>((arrive) => clock.setTimer(arrive, 3_000));
      return await rename!.apply(server, args);
    };
  }
  const resume = () => DistributedLock.resume(quorum, json);
  const failing = assertRejects(resume, LockBackendError);
  await clock.advance(5_000);
  await failing;
  assertEquals(await (await acquireLock(quorum, "k")).release(), true);
});
