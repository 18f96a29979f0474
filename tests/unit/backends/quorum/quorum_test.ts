/** A quorum limits the time for each server, and reports which servers failed. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertMatch,
  assertRejects,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  lead,
  LockBackendError,
  redlock,
} from "@dreamer/utils/lock";
import { pause } from "../../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { stub } from "../../../support/stub.ts";
import { test } from "../../../support/test.ts";
import {
  LIMIT_MS,
  LONG,
  now,
  Quorum,
  remoteServers,
  testQuorum,
  TTL,
} from "../../../support/models/quorum.ts";
import { never } from "../../../support/models/fake_servers.ts";

testQuorum(
  "if a majority is down, the error has a cause for each server",
  async (q) => {
    q.are("down", "well", "frozen", "down", "down");
    const failing = acquireLock(q.on, "k", { ttl: TTL, throwOnFail: false });
    const error = await now(failing.catch((error) => error));
    assertInstanceOf(error, LockBackendError);
    assertEquals(
      error.message,
      'Cannot acquire "k": servers 1, 4 and 5 of 5 failed',
    );
    const { cause } = error;
    assertInstanceOf(cause, AggregateError);
    assertEquals(cause.errors.length, 3);
    for (const each of cause.errors) {
      assertInstanceOf(each, LockBackendError);
      assertMatch((each.cause as Error).message, /connection is closed/);
    }
    assertEquals(error.reply, undefined);
    await q.recover();
    assertEquals(await q.count(), 0, "left behind");
  },
  5,
);

testQuorum(
  "the error has a reply code only if all failed servers agree on it",
  async (q) => {
    const replies = [
      ["READONLY", "READONLY", "READONLY"],
      ["READONLY", "LOADING", undefined],
      ["READONLY", undefined, undefined],
    ];
    for (const [first, second, expected] of replies) {
      for (const [i, reply] of [first, second].entries()) {
        q.servers[i].on.tryAcquire = ({ key }) =>
          Promise.reject(new LockBackendError(key, "away", undefined, reply));
      }
      const error = await assertRejects(() => q.acquire(), LockBackendError);
      assertEquals(error.reply, expected);
    }
    await q.recover();
  },
);

testQuorum(
  "lead() waits for servers that are not ready for different reasons",
  async (q) => {
    let isReady = false;
    for (const [i, reply] of ["READONLY", "LOADING"].entries()) {
      const { on } = q.servers[i];
      const tryAcquire = on.tryAcquire.bind(on);
      on.tryAcquire = (claim) =>
        isReady
          ? tryAcquire(claim)
          : Promise.reject(new LockBackendError("k", "away", undefined, reply));
    }
    const leading = lead(q.on, "k", () => "led").catch((error) => error);
    await q.clock.advance(5_000);
    assertEquals(await now(leading), "pending");
    isReady = true;
    await q.clock.advance(1_000);
    assertEquals(await now(leading), "led");
  },
);

testQuorum(
  "an attempt fails after the server timeout if a majority hangs",
  async (q) => {
    q.are("frozen", "late");
    const failing = q.acquire().catch((error) => error);
    await q.clock.advance(LIMIT_MS - 1);
    assertEquals(await now(failing), "pending");
    await q.clock.advance(1);
    const error = await now(failing);
    assertInstanceOf(error, LockBackendError);
    assertMatch(
      (error.cause as AggregateError).errors[0].message,
      /the server did not reply within 500 ms/,
    );
    assertEquals(q.clock.pending, 0);
    await q.recover();
    assertEquals(await q.count(), 0, "left behind");
  },
);

test("the server timeout is serverTimeoutMs, or a sixth of a short lease", async () => {
  for (
    const [options, ttl, limitMs] of [
      [{ serverTimeoutMs: 40 }, 30, 40],
      [{ serverTimeoutMs: 4_000 }, 30, 4_000],
      [{}, 0.6, 100],
    ] as const
  ) {
    const q = new Quorum(3, options);
    q.are("frozen", "frozen");
    const failing = acquireLock(q.on, "k", { ttl }).catch((error) => error);
    await q.clock.advance(limitMs - 1);
    assertEquals(await now(failing), "pending");
    await q.clock.advance(1);
    assertInstanceOf(await now(failing), LockBackendError);
    assertEquals(q.clock.pending, 0);
  }
});

testQuorum(
  "the server timeout counts from the last reply in an operation of several commands",
  async (q) => {
    q.are("late", "late", "frozen");
    const acquiring = q.acquire();
    await q.clock.advance(LIMIT_MS / 2);
    for (const { on } of q.servers.slice(0, 2)) {
      stub(on, { lastReplyAt: q.clock.now() });
    }
    await q.clock.advance(LIMIT_MS - 1);
    assertEquals(await now(acquiring), "pending");
    q.are("well", "well");
    const lock = await acquiring;
    await lock.release();
    q.are("late", "late");
    const failing = q.acquire().catch((error) => error);
    await q.clock.advance(LIMIT_MS);
    assertInstanceOf(await now(failing), LockBackendError);
    await q.recover();
  },
);

testQuorum(
  "replies that arrived during a stall are read before the server timeout applies",
  async (q) => {
    q.are("late", "late");
    const acquiring = q.acquire().catch((error) => error);
    await settle();
    // After the stall, the timeout's timer fires first, and the sockets are read afterwards.
    q.clock.setTimer(() => q.are("well", "well"), LIMIT_MS);
    q.clock.stall(5_000);
    await q.clock.advance(0);
    const lock = await now(acquiring);
    assertInstanceOf(lock, DistributedLock);
    assert(lock.remainingMs <= 5_000);
    await lock.release();
  },
);

/** Servers that execute attempts one at a time, and take 100 ms for each. */
function backlogged(clock: FakeClock): Backend[] {
  const servers = remoteServers(clock);
  for (const server of servers) {
    const { tryAcquire } = server;
    let before: Promise<unknown> = Promise.resolve();
    server.tryAcquire = (claim) =>
      (before = before.then(() => pause(clock, 100)))
        .then(() => tryAcquire.call(server, claim));
  }
  return servers;
}

test("attempts don't time out while the servers work through a backlog", async () => {
  const clock = new FakeClock();
  const quorum = redlock(backlogged(clock));
  // One call has a short lease, so its timeout passes before the other calls see a slow reply.
  const ttlOf = (i: number) => i === 5 ? 1.3 : 30;
  const all = Promise.allSettled(
    Array.from(
      { length: 20 },
      (_, i) => acquireLock(quorum, `k${i}`, { ttl: ttlOf(i) }),
    ),
  );
  await clock.advance(3_000);
  assertEquals((await all).filter(({ status }) => status === "rejected"), []);
});

test("replies that need no round trip don't make attempts in a backlog time out", async () => {
  const clock = new FakeClock();
  const quorum = redlock(backlogged(clock));
  const all = Promise.allSettled(
    Array.from(
      { length: 20 },
      (_, i) => acquireLock(quorum, `k${i}`, { fencing: true }),
    ),
  );
  await clock.advance(3_000);
  assertEquals((await all).filter(({ status }) => status === "rejected"), []);
});

test("waiters don't time out while a server works through a backlog of turns", async () => {
  const clock = new FakeClock();
  const servers = backlogged(clock);
  servers[2].tryAcquire = never;
  const quorum = redlock(servers);
  const all = Promise.allSettled(
    Array.from({ length: 9 }, (_, i) => acquireLock(quorum, `k${i}`, LONG)),
  );
  await clock.advance(5_000);
  assertEquals((await all).filter(({ status }) => status === "rejected"), []);
});

for (const blockedMs of [498, 520, 600]) {
  test(`servers are not blamed for ${blockedMs} ms in which the process was blocked`, async () => {
    const clock = new FakeClock();
    const servers = remoteServers(clock);
    for (const server of servers) {
      const { tryAcquire } = server;
      // The client sends in the next turn of the event loop.
      server.tryAcquire = (claim) =>
        pause(clock, 0).then(() => pause(clock, 5))
          .then(() => tryAcquire.call(server, claim));
    }
    const acquiring = acquireLock(redlock(servers), "k")
      .then((lock) => lock.isAcquired(), String);
    clock.stall(blockedMs);
    await clock.advance(100);
    assertEquals(await acquiring, true);
  });
}
