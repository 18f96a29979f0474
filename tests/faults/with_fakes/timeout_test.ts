/** A call times out if its server is unresponsive, but not because its own process was blocked. */
import { assert, assertEquals, assertInstanceOf } from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  inspectLock,
  LockBackendError,
  LockLostError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { FlakyServer } from "../../support/models/flaky.ts";
import { test } from "../../support/test.ts";
import {
  withDelayedGrants,
  withSlowRequests,
} from "../../support/models/fake_servers.ts";

/** Sets up a server that can become unresponsive, and a way to time calls to it. */
function scene() {
  const clock = new FakeClock();
  const server = new FlakyServer({ clock });
  /** Returns the result or error of `call`, and its duration to the nearest 50 ms. */
  const settled = async (call: () => Promise<unknown>) => {
    let outcome: { value: unknown } | undefined;
    const begunAt = clock.now();
    call().then((value) => outcome = { value }, (value) => outcome = { value });
    await settle();
    while (outcome === undefined) {
      assert(clock.now() - begunAt < 60_000, "it does not end");
      await clock.advance(10);
    }
    const tookMs = Math.round((clock.now() - begunAt) / 50) * 50;
    return { value: outcome.value, tookMs };
  };
  return { clock, server, on: server.on, settled };
}

/** Asserts that a call timed out after `expectedMs`. */
function assertTimedOut(
  { value, tookMs }: { value: unknown; tookMs: number },
  expectedMs: number,
): void {
  assertInstanceOf(value, LockBackendError);
  assertEquals(value.reply, undefined);
  assertEquals(tookMs, expectedMs);
  const match = / in (\d+) ms/.exec(value.message);
  if (match) assertEquals(Number(match[1]), expectedMs);
}

test("a call waits 5 s for a reply, or its ttl if that is less", async () => {
  const { server, on, settled } = scene();
  server.state = "frozen";
  assertTimedOut(await settled(() => acquireLock(on, "a")), 5_000);
  assertTimedOut(await settled(() => acquireLock(on, "b", { ttl: 1 })), 1_000);
  assertTimedOut(await settled(() => withLock(on, "c", () => {})), 5_000);
  assertTimedOut(await settled(() => inspectLock(on, "d")), 5_000);
});

test("releaseAll() waits 2 s for a reply, and counts the releases that get none", async () => {
  const { server, on, settled } = scene();
  const locks = [await acquireLock(on, "a"), await acquireLock(on, "b")];
  server.state = "frozen";
  const waiting = acquireLock(on, "a", { waitMs: 60_000 }).catch((error) => {
    assertInstanceOf(error, LockBackendError);
  });
  await settle();
  assertEquals(await settled(() => releaseAll(on, { force: true })), {
    value: { released: 0, unanswered: 2, cancelled: 1 },
    tookMs: 2_000,
  });
  await waiting;
  assert(locks.every(({ signal }) => signal.aborted));
});

test("a waiter allows 4 s beyond waitMs for its first reply, or its ttl if that is less", async () => {
  const { server, on, settled } = scene();
  server.state = "frozen";
  for (const key of ["a", ["a", "b"]]) {
    const call = (ttl: number) => () =>
      acquireLock(on, key, { ttl, waitMs: 1_000 });
    assertTimedOut(await settled(call(30)), 5_000);
    assertTimedOut(await settled(call(2)), 3_000);
  }
});

test("a release never outlasts the lease", async () => {
  const { clock, server, on, settled } = scene();
  const long = await acquireLock(on, "long", { ttl: 60 });
  const short = await acquireLock(on, "short", { ttl: 3 });
  const over = await acquireLock(on, "over", { ttl: 1 });
  server.state = "frozen";
  await clock.advance(1_000);
  const { value, tookMs } = await settled(() => over.release());
  assertEquals([value, tookMs], [false, 0]);
  const second = await settled(() => short.release());
  // The release gives up shortly before the lease ends on the server.
  assertEquals([second.value, second.tookMs], [false, 1_950]);
  assertTimedOut(await settled(() => long.release()), 5_000);
  server.state = "well";
  await settle();
  assertEquals(await server.ownerOf("long"), undefined);
});

test("a release over a dead connection is tried again over another one", async () => {
  const { server, on, settled } = scene();
  let isDead = false;
  const pool: Backend = {
    ...on,
    release(hold) {
      if (!isDead) return on.release(hold);
      isDead = false;
      return new Promise(() => {});
    },
  };
  for (const keys of [["a"], ["b", "c"]]) {
    const lock = await acquireLock(pool, keys, { ttl: 60 });
    isDead = true;
    assertTimedOut(await settled(() => lock.release()), 5_000);
    for (const key of keys) {
      assertEquals(await server.ownerOf(key), undefined);
    }
    const again = await settled(() => lock.release());
    assertEquals(again, { value: true, tookMs: 0 }, "its calls released it");
    assertEquals(await lock.release(), false);
  }
});

test("a release without a reply does not hide the error of its try block", async () => {
  const { server, on, settled } = scene();
  const error = new Error("the work failed");
  const run = async () => {
    const lock = await acquireLock(on, "k", { ttl: 2 });
    try {
      server.state = "frozen";
      throw error;
    } finally {
      await lock.release();
    }
  };
  assertEquals((await settled(run)).value, error);
});

test("an extension without a reply times out, and the lock stays held", async () => {
  const { server, on, settled } = scene();
  const lock = await acquireLock(on, "k", { ttl: 60 });
  server.state = "frozen";
  assertTimedOut(await settled(() => lock.extend()), 5_000);
  assert(lock.isAcquired());
  const short = await settled(async () => {
    server.state = "well";
    const lock = await acquireLock(on, "short", { ttl: 2 });
    server.state = "frozen";
    await lock.extend();
  });
  assertInstanceOf(short.value, LockLostError);
});

test("a grant that arrives after the timeout is released", async () => {
  const { clock, server, on, settled } = scene();
  server.state = "late";
  assertTimedOut(await settled(() => acquireLock(on, "k")), 5_000);
  assert(await server.ownerOf("k") !== undefined);
  server.state = "well";
  await settle();
  assertEquals(await server.ownerOf("k"), undefined);
  assertEquals(clock.pending, 0);
});

test("a reply that arrives while the process is paused doesn't time out", async () => {
  const { clock, server, on } = scene();
  server.state = "late";
  const acquiring = acquireLock(on, "k", { ttl: 60 });
  await settle();
  clock.stall(10_000);
  // After the pause, the timers fire first, and the sockets are read afterwards.
  clock.setTimer(() => server.state = "well", 0);
  await clock.advance(0);
  const lock: DistributedLock = await acquiring;
  assert(lock.isAcquired());
  await lock.release();
  assertEquals(clock.pending, 0);
});

const CALLS: Record<
  string,
  (on: Backend) => Promise<() => Promise<unknown>> | (() => Promise<unknown>)
> = {
  "acquireLock()": (on) => () => acquireLock(on, "k", { ttl: 600 }),
  "Lock.acquire() with retries": (on) => () =>
    new Lock({
      id: "k",
      redis: on,
      lease: 600_000,
      retry: { attempts: 3, delay: 100 },
    }).acquire(),
  async "lock.acquire()"(on) {
    const lock = await acquireLock(on, "k", { ttl: 600 });
    await lock.release();
    return () => lock.acquire();
  },
  async "resume()"(on) {
    const json = (await acquireLock(on, "k", { ttl: 600 })).handOver();
    return () => DistributedLock.resume(on, json);
  },
};

for (const [name, prepare] of Object.entries(CALLS)) {
  test(`${name} releases its grant when it times out, and a late reply causes no loss`, async () => {
    const { clock, on, types, delay, sendReplies, isHeld } =
      withDelayedGrants();
    const call = await prepare(on);
    delay();
    const failing = call().catch((error) => error.code);
    await clock.advance(6_000);
    assertEquals([await failing, await isHeld()], ["LOCK_BACKEND", false]);
    sendReplies();
    await settle();
    assertEquals([types.includes("lost"), await isHeld()], [false, false]);
  });
}

const calls: Record<string, (string | string[])[]> = {
  "two calls for one key": ["k", "k"],
  "a call for several keys": [["a", "b"]],
};

for (const [name, keys] of Object.entries(calls)) {
  for (const blockedMs of [5_100, 20_000]) {
    test(`blocking the process for ${blockedMs} ms at the start does not fail ${name}`, async () => {
      const { clock, on } = withSlowRequests(10);
      const permits = keys.length > 1 ? keys.length : undefined;
      const all = Promise.all(
        keys.map((key) => acquireLock(on, key, { waitMs: 1_000, permits })),
      );
      await settle();
      clock.stall(blockedMs);
      const [locks] = await Promise.all([all, clock.advance(100)]);
      for (const lock of locks) assert(await lock.release());
    });
  }

  test(`an unresponsive server ends ${name}, however often the process is blocked`, async () => {
    const { clock, on } = withSlowRequests(1e9);
    const errors: unknown[] = [];
    for (const key of keys) {
      acquireLock(on, key, { waitMs: 1_000 }).catch((it) => errors.push(it));
    }
    await settle();
    while (clock.now() < 7_000) {
      clock.stall(500);
      await clock.advance(0);
    }
    assertEquals(errors.length, keys.length);
    for (const error of errors) assertInstanceOf(error, LockBackendError);
  });
}

test("an unresponsive server ends a single attempt, however often the process is blocked", async () => {
  const { clock, server, on } = scene();
  server.state = "frozen";
  let error: unknown;
  acquireLock(on, "k").catch((it) => error = it);
  await settle();
  // No stall ends exactly at a deadline, so every timer fires late.
  while (clock.now() < 8_000) {
    clock.stall(700);
    await clock.advance(0);
  }
  assertInstanceOf(error, LockBackendError);
});
