/** `onEvent`: which events an observer receives, and when. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  LockBackendError,
  type LockEvent,
  LockLostError,
  withLock,
} from "@dreamer/utils/lock";
import { connectTo, memory } from "@dreamer/utils/lock/memory";
import { eventContract } from "../contracts/event.ts";
import { cutFromRedis } from "../contracts/feature_worlds.ts";
import { cutFromPostgres } from "../contracts/postgres_worlds.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { runtimePostgresClients } from "../../support/postgres/clients.ts";
import {
  type PostgresServer,
  startSmallPostgres,
} from "../../support/postgres/server.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { stub } from "../../support/stub.ts";
import { after, before, test, timersEnd } from "../../support/test.ts";

let redis: RedisServer;
let postgres: PostgresServer;
before(async () => {
  [redis, postgres] = await Promise.all([startRedis(), startSmallPostgres()]);
});
after(async () => {
  await Promise.all([redis.stop(), postgres.stop()]);
  await timersEnd();
});

for (const kind of runtimeClients) {
  // The newest version of each client is enough, and wrappers add nothing.
  if (!/^(ioredis|redis|upstash|bun)$/.test(kind.name)) continue;
  eventContract(kind.name, (onEvent) => cutFromRedis(kind, redis, onEvent));
}

for (const kind of runtimePostgresClients) {
  eventContract(
    kind.name,
    (onEvent) => cutFromPostgres(kind, postgres.port, onEvent),
  );
}

eventContract("memory", (onEvent) => {
  const clock = new FakeClock();
  const on = connectTo(memory({ onEvent, clock }));
  return Promise.resolve({
    on,
    fail: (isDown: boolean) => isDown ? on.goOffline() : on.goOnline(),
    pass: (ms: number) => clock.advance(ms),
    [Symbol.asyncDispose]() {
      assertEquals(clock.pending, 0, "timers left behind");
      return Promise.resolve();
    },
  });
}, { hasFakeClock: true });

/** Creates a `memory()` backend on a fake clock, and records its events. */
function open() {
  const clock = new FakeClock();
  const events: LockEvent[] = [];
  const on: Backend = memory({ clock, onEvent: (event) => events.push(event) });
  const types = () => events.map((event) => event.type);
  return { clock, on, events, types };
}

/** Delays the replies of the method `name` until the returned function is called. */
function delayReplies(on: Backend, name: "extend" | "inquire" | "tryAcquire") {
  const send = on[name] as (what: unknown) => Promise<unknown>;
  const { promise: gate, resolve: openGate } = Promise.withResolvers<void>();
  // The request takes effect immediately, and only its reply is delayed.
  stub(on, {
    [name]: async (what: unknown) => {
      const reply = await send.call(on, what);
      await gate;
      return reply;
    },
  });
  return () => openGate();
}

test("a lock that is released while it is uncertain has no more renewals or events", async () => {
  const { clock, on, types } = open();
  const options = { ttl: 30, autoExtend: true };
  const lock = await acquireLock(on, "k", options);
  const inquired = delayReplies(on, "inquire");
  const extended = delayReplies(on, "extend");
  // The wall clock jumps while a renewal is in flight, so the lock requests a confirmation.
  await clock.advance(10_000);
  clock.stepWall(3_600_000);
  assertEquals(lock.isAcquired(), false);
  // Release the lock before the renewal or the confirmation has a reply.
  await lock.release();
  assertEquals(types(), ["acquired", "released"]);
  extended();
  inquired();
  await settle();
  assertEquals(types(), ["acquired", "released"]);
  assertEquals(clock.pending, 0, "renewed on and on");
});

test("a lock that is lost while it is uncertain has no more renewals or events", async () => {
  const { clock, on, types } = open();
  const lock = await acquireLock(on, "k", { ttl: 30, autoExtend: true });
  delayReplies(on, "inquire");
  const extended = delayReplies(on, "extend");
  await clock.advance(10_000);
  clock.stepWall(3_600_000);
  assertEquals(lock.isAcquired(), false);
  await clock.advance(30_000);
  assertEquals(types(), ["acquired", "lost"]);
  extended();
  await settle();
  assertEquals(types(), ["acquired", "lost"]);
  assertEquals(clock.pending, 0);
});

for (const [how, reason] of [["taken", "taken"], ["deleted", "deleted"]]) {
  const others = async (on: Backend, { key, owner }: DistributedLock) => {
    await on.release({ key, owner });
    if (how === "deleted") return;
    await on.tryAcquire({ key, owner: "somebody-else", ttlMs: 20_000 });
  };

  test(`withLock() emits a loss if the lock turns out to be ${how} when fn returns`, async () => {
    const { on, events, types } = open();
    const error = await assertRejects(
      () => withLock(on, "k", (lock) => others(on, lock)),
      LockLostError,
    );
    assertEquals(types(), ["acquired", "lost"]);
    assert(events[1].type === "lost");
    assertEquals([events[1].reason, events[1].error], [reason, error]);
  });

  test(`release() emits a loss if the lock turns out to be ${how}`, async () => {
    const { on, events, types } = open();
    const lock = await acquireLock(on, "k");
    await others(on, lock);
    assertEquals(await lock.release(), false);
    assertEquals(types(), ["acquired", "lost"]);
    assert(events[1].type === "lost");
    assertEquals(events[1].reason, reason);
  });
}

test("acquire() emits the same events as acquireLock()", async () => {
  const { on, types } = open();
  const lock = new DistributedLock(on, "k", "my-own-value", 10);
  const rival = new DistributedLock(on, "k", "another-value", 10);
  assertEquals(await lock.acquire(), true);
  assertEquals(await rival.acquire(), false);
  assertEquals(await lock.release(), true);
  assertEquals(types(), ["acquired", "refused", "released"]);
  // Calling acquire() on a lock that is already held emits no second event.
  await lock.acquire();
  await lock.acquire();
  assertEquals(types().slice(3), ["acquired"]);
  await lock.release();
});

test("a grant that arrives after maxHoldMs emits `acquired`, then `lost`", async () => {
  const { clock, on, events, types } = open();
  const granted = delayReplies(on, "tryAcquire");
  const acquiring = acquireLock(on, "k", { ttl: 30, maxHoldMs: 50 });
  await clock.advance(100);
  granted();
  const lock = await acquiring;
  assertEquals(types(), ["acquired", "lost"]);
  assertInstanceOf(lock.signal.reason, LockLostError);
  assert(events[1].type === "lost");
  assertEquals(events[1].reason, "max-hold");
  await lock.release();
});

test("a release that is repeated after a lost reply emits no `lost`", async () => {
  const { on, types } = open();
  const { release } = on;
  const value = await withLock(on, "k", async (lock) => {
    on.release = async (hold) => {
      await release.call(on, hold);
      throw new LockBackendError("k", "the answer was lost");
    };
    await assertRejects(() => lock.release(), LockBackendError);
    on.release = release;
    return "fn's value";
  });
  assertEquals(value, "fn's value");
  assertEquals(types(), ["acquired", "release-failed", "released"]);
});

test("`extended` is emitted once for each third of a lease", async () => {
  const { clock, on, events } = open();
  const lock = await acquireLock(on, "k", { ttl: 30, autoExtend: true });
  await clock.advance(65_000);
  assertEquals(events.length - 1, 6);
  await lock.release();
});

test("a lock that nobody observes sets no timer", async () => {
  const clock = new FakeClock();
  const lock = await acquireLock(memory({ clock }), "k", { ttl: 10 });
  assertEquals(clock.pending, 0);
  await lock.extend(20);
  assertEquals(clock.pending, 0);
  await lock.release();
});

test("an observed lock has one timer until it is released", async () => {
  const { clock, on } = open();
  const lock = await acquireLock(on, "k", { ttl: 10 });
  assertEquals(clock.pending, 1);
  await lock.extend(20);
  assertEquals(clock.pending, 1);
  lock.signal;
  assertEquals(clock.pending, 1);
  await lock.release();
  assertEquals(clock.pending, 0);
});

test("`lost` is emitted in the millisecond of the loss", async () => {
  const { clock, on, events } = open();
  const { remainingMs } = await acquireLock(on, "k", { ttl: 10 });
  await clock.advance(remainingMs - 1);
  assertEquals(events.length, 1);
  await clock.advance(1);
  assertEquals(events.length, 2);
  const [, lost] = events;
  assertEquals(lost.type === "lost" && lost.heldMs, remainingMs);
});

test("after a stall, the first check emits `lost`, and nothing repeats it", async () => {
  const { clock, on, types } = open();
  const lock = await acquireLock(on, "k", { ttl: 10 });
  clock.stall(60_000);
  assertEquals(lock.isAcquired(), false);
  assertEquals(types(), ["acquired", "lost"]);
  assertEquals(clock.pending, 0);
  await clock.advance(60_000);
  assertEquals(types(), ["acquired", "lost"]);
});

for (const by of ["onEvent", "subscriber"]) {
  const THROWER = new URL("../../support/programs/thrower.ts", import.meta.url);

  test(`an error in ${by} becomes an uncaught exception, and doesn't affect the lock`, async () => {
    await using script = spawnScript(THROWER, [by, "catch"]);
    const { types, uncaught, result } = await script.next("done");
    assertEquals(result, "fn's value");
    assertEquals(types, [
      ...["acquired", "extended", "released"],
      ...["acquired", "refused", "lost"],
    ]);
    assertEquals(uncaught, (types as string[]).map((type) => `bad: ${type}`));
    assertEquals(await script.exited, { code: 0, signal: null });
  });

  test(`an error in ${by} ends a process that has no handler for uncaught exceptions`, async () => {
    await using script = spawnScript(THROWER, [by]);
    const { code } = await script.exited;
    assertEquals(code !== 0, true);
    assertEquals(script.stderr.includes("bad: acquired"), true);
  });
}
