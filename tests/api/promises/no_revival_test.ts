/**
 * A lost lock stays lost after another caller may have held it, even if a delayed request grants it
 * to the same owner again. Merely setting the wall clock forward doesn't lose a lock.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";
import type pg from "pg";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  LockBackendError,
  LockLostError,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { guard, postgres } from "@dreamer/utils/lock/postgres";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { pgKind } from "../../support/postgres/clients.ts";
import { startPostgres } from "../../support/postgres/server.ts";
import { test } from "../../support/test.ts";
import { withClock } from "../../support/time/with_clock.ts";

const TERMS = { ttl: 60, throwOnFail: true } as const;
const WAITING = { ...TERMS, waitMs: 30_000 };
const PAST_THE_LEASE_MS = 120_000;
const HEARTBEAT_MS = 1_200;

/** Makes the client of `backend` look as if it resent every request. */
function resending<T extends Backend>(backend: T): T {
  let count = 0;
  return Object.defineProperty(backend, "resendCount", { get: () => ++count });
}

/** Waits for the next poll, which stays in the network until `arrive()`. */
async function delayPoll(on: Backend, clock: FakeClock) {
  const queue = on.queue!;
  const enqueue = queue.enqueue.bind(queue);
  const poll = { arrive: () => {}, execute: () => {}, fail: () => {} };
  queue.enqueue = (requests) =>
    new Promise((resolve, reject) => {
      queue.enqueue = enqueue;
      poll.arrive = () => resolve(enqueue(requests));
      poll.execute = () => {
        const replies = enqueue(requests);
        poll.arrive = () => resolve(replies);
      };
      poll.fail = () => reject(new LockBackendError("k", "no reply"));
    });
  await clock.advance(HEARTBEAT_MS);
  return poll;
}

/** Starts a waiter behind a holder, and delays its next poll. */
async function withDelayedPoll(fencing = false) {
  const clock = new FakeClock();
  const on = memory({ clock });
  const holder = await acquireLock(on, "k", TERMS);
  const waiting = acquireLock(on, "k", { ...WAITING, fencing });
  await settle();
  return { clock, on, holder, waiting, poll: await delayPoll(on, clock) };
}

/** Ends the lease of `lock` on the server, and lets another caller hold the lock. */
async function interrupt(on: Backend, { key, owner }: DistributedLock) {
  await on.release({ key, owner });
  await (await acquireLock(on, key, TERMS)).release();
}

async function assertLost(lock: DistributedLock): Promise<void> {
  assertFalse(lock.isAcquired());
  await settle();
  assertFalse(lock.isAcquired(), "the server's confirmation revived it");
  assertInstanceOf(lock.signal.reason, LockLostError);
  assertEquals(lock.signal.reason.reason, "expired");
}

async function assertConfirmed(lock: DistributedLock): Promise<void> {
  assertFalse(lock.isAcquired(), "the lock did not become uncertain");
  await settle();
  assert(lock.isAcquired());
}

test("a poll that grants the lock again after a sleep doesn't revive it", async () => {
  const { clock, on, holder, waiting, poll } = await withDelayedPoll();
  await holder.release();
  const lock = await waiting;
  clock.suspend(PAST_THE_LEASE_MS);
  await interrupt(on, lock);
  poll.arrive();
  await settle();
  assertEquals((await on.inquire(lock)).verdict, "done");
  await assertLost(lock);
});

test("after a poll has failed without a reply, a lock is lost if the machine sleeps past its lease", async () => {
  const { clock, holder, waiting, poll } = await withDelayedPoll();
  poll.fail();
  await clock.advance(HEARTBEAT_MS);
  await holder.release();
  const lock = await waiting;
  clock.suspend(PAST_THE_LEASE_MS);
  await assertLost(lock);
});

test("a lock can still be confirmed if a poll that raced with its grant got a reply", async () => {
  const { clock, holder, waiting, poll } = await withDelayedPoll();
  await holder.release();
  const lock = await waiting;
  poll.arrive();
  await settle();
  clock.stepWall(PAST_THE_LEASE_MS);
  await assertConfirmed(lock);
});

test("a grant whose reply arrives after the refusal of a later poll is not used", async () => {
  const { clock, on, holder, waiting, poll } = await withDelayedPoll();
  let lock: DistributedLock | undefined;
  void waiting.then((granted) => lock = granted);
  // The delayed poll gets the lock, which then expires and goes to another caller.
  await on.queue!.withdraw({ ...await firstWaiter(on), fencing: false });
  await holder.release();
  poll.execute();
  await on.forceRelease!("k");
  const other = await acquireLock(on, "k", TERMS);
  await clock.advance(HEARTBEAT_MS);
  poll.arrive();
  await settle();
  assertEquals(lock, undefined);
  await other.release();
  await clock.advance(HEARTBEAT_MS);
  assert((await waiting).isAcquired());
});

test("a grant whose reply arrives after a sleep is not used, because its fencing token may be old", async () => {
  const { clock, on, holder, waiting, poll } = await withDelayedPoll(true);
  const laterPoll = await delayPoll(on, clock);
  // On a pool, the later poll can overtake the earlier one, which then enqueues the owner again.
  await on.queue!.withdraw({ ...await firstWaiter(on), fencing: true });
  await holder.release();
  laterPoll.execute();
  clock.suspend(PAST_THE_LEASE_MS);
  await on.forceRelease!("k");
  const other = await acquireLock(on, "k", { ...TERMS, fencing: true });
  poll.arrive();
  await settle();
  laterPoll.arrive();
  await settle();
  await other.release();
  await clock.advance(HEARTBEAT_MS);
  assert((await waiting).fencingToken! > other.fencingToken!);
});

async function firstWaiter(on: Backend) {
  const [{ owner }] = (await on.inspect!("k")).line!;
  return { key: "k", owner, ttlMs: TERMS.ttl * 1000 };
}

test("a lock that resume() got on its second try isn't revived by the first", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const json = (await acquireLock(on, "k", TERMS)).handOver();
  const rename = on.rename!.bind(on);
  let arrive = () => {};
  on.rename = (hold, owner) => {
    on.rename = rename;
    arrive = () => void rename(hold, owner);
    return Promise.reject(new LockBackendError("k", "no reply"));
  };
  const resuming = DistributedLock.resume(on, json);
  await clock.advance(1_000);
  const lock = await resuming;
  clock.suspend(PAST_THE_LEASE_MS);
  await interrupt(on, lock);
  // A delayed attempt of the first process gives the lock to the former owner again.
  await on.tryAcquire({ key: "k", owner: json.owner, ttlMs: TERMS.ttl * 1000 });
  arrive();
  await settle();
  assertEquals((await on.inquire(lock)).verdict, "done");
  await assertLost(lock);
});

type Wrap = <T extends Backend>(backend: T) => T;

const WAYS: Record<
  string,
  (clock: FakeClock, wrap: Wrap) => Promise<DistributedLock>
> = {
  "an attempt": (clock, wrap) =>
    acquireLock(wrap(memory({ clock })), "k", TERMS),
  "a call with waitMs": (clock, wrap) =>
    acquireLock(wrap(memory({ clock })), "k", WAITING),
  "a waiter": async (clock, wrap) => {
    const on = wrap(memory({ clock }));
    const holder = await acquireLock(on, "k", TERMS);
    const waiting = acquireLock(on, "k", WAITING);
    await settle();
    await holder.release();
    return await waiting;
  },
  "a call for two keys": (clock, wrap) =>
    acquireLock(wrap(memory({ clock })), ["a", "b"], TERMS),
  "resume()": async (clock, wrap) => {
    const on = memory({ clock });
    const json = JSON.stringify((await acquireLock(on, "k", TERMS)).handOver());
    return await DistributedLock.resume(wrap(on), json);
  },
  "a quorum": (clock, wrap) => {
    const servers = [0, 1, 2].map(() => wrap(memory({ clock })));
    return acquireLock(redlock(servers), "k", TERMS);
  },
};

for (const [way, acquire] of Object.entries(WAYS)) {
  test(`${way} keeps its lock when the wall clock is set forward`, async () => {
    const clock = new FakeClock();
    const lock = await acquire(clock, (backend) => backend);
    clock.stepWall(PAST_THE_LEASE_MS);
    await assertConfirmed(lock);
  });

  test(`${way} loses its lock when the machine sleeps, if the client has resent the request`, async () => {
    const clock = new FakeClock();
    const lock = await acquire(clock, resending);
    clock.suspend(PAST_THE_LEASE_MS);
    await assertLost(lock);
  });
}

for (const nth of [0, 1, 2]) {
  test(`a quorum loses its lock when the machine sleeps, even if only client ${nth} has resent the request`, async () => {
    const clock = new FakeClock();
    const servers = [0, 1, 2].map(() => memory({ clock }));
    resending(servers[nth]);
    const lock = await acquireLock(redlock(servers), "k", TERMS);
    clock.suspend(PAST_THE_LEASE_MS);
    await assertLost(lock);
  });
}

test("guard() rejects if the lease ends during its statement, and the owner may have been granted again", async () => {
  await using server = await startPostgres();
  await using it = await pgKind.open(server.url);
  const clock = new FakeClock();
  const on = withClock(resending(postgres(it.client)), clock);
  const lock = await acquireLock(on, "k", TERMS);
  const tx = await (it.client as pg.Pool).connect();
  try {
    await tx.query("BEGIN");
    const guarding = guard(tx, lock);
    clock.stall(PAST_THE_LEASE_MS);
    await assertRejects(() => guarding, LockLostError);
  } finally {
    tx.release(true);
  }
});
