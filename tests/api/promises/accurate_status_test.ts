/**
 * Accurate status: a handle stops reporting a lock as held before its lease ends on the server.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  inspectLock,
  LockLostError,
  type LockTarget,
  redis,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../src/backends/redis/clients/ioredis.ts";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres } from "@dreamer/utils/lock/postgres";
import { heldLocksOf } from "../../../src/api/distributed_lock.ts";
import { postgresUrl, runCases, useStores } from "../contracts/stores.ts";
import { PATIENT } from "../contracts/wait_suite.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import { claimOf } from "../../support/redis/direct.ts";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { pgKind } from "../../support/postgres/clients.ts";
import { startRedis } from "../../support/redis/server.ts";
import { loadClientsFirst } from "../../support/redis/load_clients.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { withClock } from "../../support/time/with_clock.ts";
import * as cases from "../contracts/cases/status.ts";

const stores = useStores();
runCases(stores, cases);

/** Fails if the handle reports more remaining time than the server does. */
async function assertClaimsNoMore(
  lock: DistributedLock,
  on: LockTarget,
): Promise<void> {
  const { remainingMs = 0 } = await inspectLock(on, lock.key);
  assert(lock.remainingMs <= remainingMs, `the server has ${remainingMs} ms`);
}

loadClientsFirst();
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

for (const { name, connect, connectPolling, expire, waitWorld } of stores) {
  test(`${name}: the server keeps the lock of a polling waiter for as long as its handle claims`, async () => {
    await using world = await waitWorld();
    await using polling = await connectPolling();
    const key = `polled:${name}`;
    const holder = await acquireLock(world.here.on, key, { ttl: 60 });
    const waiting = acquireLock(polling.on, key, PATIENT);
    await world.untilQueued(key, 1);
    await holder.release();
    await using lock = await waiting;
    await assertClaimsNoMore(lock, world.here.on);
  });

  test(`${name}: extend() does not revive a lease that has ended on the server`, async () => {
    await using it = await connect();
    const lock = await acquireLock(it.on, `ended:${name}`, { ttl: 60 });
    await expire(lock.key);
    await assertRejects(() => lock.extend(), LockLostError);
    assertFalse((await inspectLock(it.on, lock.key)).held);
  });

  test(`${name}: a renewal does not shorten a longer lease`, async () => {
    await using it = await connect();
    await using lock = await acquireLock(it.on, `long:${name}`, { ttl: 600 });
    const renewal = { key: lock.key, owner: lock.owner, ttlMs: 30_000 };
    assertEquals(await it.on.extend([renewal], true), ["done"]);
    await assertClaimsNoMore(lock, it.on);
  });
}

test("PostgreSQL: a resent request for several keys gets a full lease on each key", async () => {
  await using db = await pgKind.open(postgresUrl(stores));
  const on = postgres(db.client);
  const claims = [claimOf("resent:a"), claimOf("resent:b")];
  await on.tryAcquireAll!(claims, false);
  // Shorten the leases, as if most of their time had passed before the request was resent.
  await on.extend(claims.map((claim) => ({ ...claim, ttlMs: 20_000 })));
  await on.tryAcquireAll!(claims, false);
  for (const claim of claims) {
    const { leftMs } = await on.inquire(claim);
    assert(leftMs > 20_000, `the server has ${leftMs} ms`);
  }
});

test(
  "PostgreSQL: the server keeps the lock of a waiter that seemed paused for as long as its handle claims",
  async () => {
    await using db = await pgKind.open(postgresUrl(stores));
    const on = postgres(db.client);
    const holder = await acquireLock(on, "seems paused", { ttl: 60 });
    const waiting = acquireLock(postgres(db.client), holder.key, PATIENT);
    // A waiter that has not polled for some seconds is granted only a short lease at first.
    const age = `UPDATE dreamer_lock.queue SET asked = asked - 4000
    WHERE id = '${holder.key}' AND dreamer_lock.inbox(owner) ~ '^[0-9a-f]+$' RETURNING 1`;
    await until(
      "it is subscribed",
      async () => (await db.query(age)).length > 0,
    );
    await holder.release();
    await using lock = await waiting;
    await assertClaimsNoMore(lock, on);
  },
  { allowTimers: "a subscription outlives its last waiter by a second" },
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

test("a local waiter doesn't inherit a lock whose shortening is still in flight", async () => {
  const on = memory({ clock: new FakeClock() });
  const holder = await acquireLock(on, "k");
  const waiting = [1, 2].map(() => acquireLock(on, "k", PATIENT));
  await settle();
  await holder.release();
  const first = await waiting[0];
  await first.extend(600);
  // Delay the request that shortens the lease until arrive() is called.
  const extend = on.extend.bind(on);
  let arrive = async () => {};
  on.extend = (claims) => {
    on.extend = extend;
    return new Promise((done) => arrive = () => extend(claims).then(done));
  };
  first.extend(60).catch(() => {});
  await first.release();
  await using second = await waiting[1];
  await second.extend(600);
  await arrive();
  await assertClaimsNoMore(second, on);
});

test("a lock on several keys reports the end of any one lease, even before a timer has fired", async () => {
  const checks = [
    (lock: DistributedLock) => lock.assertHeld(),
    (lock: DistributedLock) => lock.signal.throwIfAborted(),
  ];
  for (const check of checks) {
    for (const nth of [0, 1, 2]) {
      const clock = new FakeClock();
      const lock = await acquireLock(memory({ clock }), ["a", "b", "c"]);
      await heldLocksOf(lock)[nth].extend(1_000);
      check(lock);
      clock.stall(1_000);
      assertThrows(() => check(lock), LockLostError, `"${lock.keys[nth]}"`);
    }
  }
});
