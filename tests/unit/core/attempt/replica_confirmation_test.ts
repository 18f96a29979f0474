/** A lock with `replicas` is held only after they have confirmed it. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  forceRelease,
  inspectLock,
  LockBackendError,
  LockNotAcquiredError,
  type LockOptions,
  LockReplicationError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { testInFakeTime } from "../../../support/time/fake_time.ts";
import { stub } from "../../../support/stub.ts";
import { test } from "../../../support/test.ts";
import { never, withMethods } from "../../../support/models/fake_servers.ts";
import { pause } from "../../../../src/core/util/clock.ts";

/** A server that handles requests to its replicas one at a time, and takes 30 ms for each. */
function start(more: Partial<Backend> = {}) {
  const clock = new FakeClock();
  const on = stub(memory({ clock }), more);
  const server = { replicas: 1, queries: 0, open: 0, mostOpen: 0 };
  on.confirmOnReplicas = async (claims) => {
    server.queries++;
    server.mostOpen = Math.max(server.mostOpen, ++server.open);
    const verdicts = await on.extend(claims, true);
    await new Promise<void>((go) => clock.setTimer(go, 30 * server.open));
    server.open--;
    return verdicts.every((it) => it === "done") ? server.replicas : "absent";
  };
  /** Resolves to whether the callback held its lock, or to the message of the error. */
  const call = (key: string, options: LockOptions = {}) =>
    withLock(on, key, (lock) => lock.isAcquired(), { replicas: 1, ...options })
      .catch((error) => error.message);
  const many = (count: number) =>
    Promise.all(Array.from({ length: count }, (_, i) => call(`k${i}`)));
  return { clock, on, server, call, many };
}

test("concurrent calls share their requests to the replicas", async () => {
  const { clock, server, many } = start();
  const all = many(300);
  await clock.advance(2_000);
  assertEquals(await all, Array(300).fill(true));
  assertEquals([server.queries, server.mostOpen], [3, 1]);
});

test("replicas that are behind get one request at a time", async () => {
  const { clock, server, many } = start();
  server.replicas = 0;
  const all = many(60);
  await clock.advance(2_000);
  for (const outcome of await all) assert(/0 of 1 replicas/.test(outcome));
  assertEquals(server.mostOpen, 1);
});

test("once() rejects if no replica confirms, though its wait has no limit", async () => {
  const { clock, on, server } = start();
  server.replicas = 0;
  let outcome: unknown;
  once(on, "k", () => "ran", { keep: 0, replicas: 1, ttl: 9 })
    .catch((error) => outcome = error);
  await clock.advance(10_000);
  assertInstanceOf(outcome, LockReplicationError);
});

test("a Cluster gets a few requests at a time, and only one while its replicas are behind", async () => {
  const { clock, server, many } = start({ masterOf: () => "a" });
  server.replicas = 0;
  for (const most of [8, 1]) {
    server.mostOpen = 0;
    const all = many(60);
    await clock.advance(2_000);
    await all;
    assertEquals(server.mostOpen, most);
  }
});

test("a master without replicas doesn't delay the calls for another master", async () => {
  const { clock, on, call, many } = start({ masterOf: (key) => key[0] });
  on.confirmOnReplicas = async ([{ key }], _replicas, ms) => {
    const isAlone = key.startsWith("alone");
    await new Promise<void>((go) =>
      clock.setTimer(go, isAlone ? ms + 100 : 30)
    );
    return isAlone ? 0 : 1;
  };
  const failing = Array.from({ length: 20 }, (_, i) => call(`alone${i}`));
  const all = many(400);
  await Promise.all([...failing, clock.advance(2_000)]);
  assertEquals(await all, Array(400).fill(true));
});

test("a deleted lock doesn't fail the other calls that share its request", async () => {
  const { clock, on, many } = start();
  const all = many(4);
  await settle();
  await forceRelease(on, "k2");
  await clock.advance(2_000);
  const gone =
    'Cannot acquire "k2": the server lost it before the replicas confirmed it';
  assertEquals(await all, [true, true, gone, true]);
});

test("a forbidden key doesn't fail the other calls that share its request", async () => {
  const { clock, on, many } = start();
  const confirm = on.confirmOnReplicas!;
  on.confirmOnReplicas = (claims, ...rest) =>
    claims.some(({ key }) => key === "k2")
      ? Promise.reject(new LockBackendError("k2", "no", undefined, "NOPERM"))
      : confirm(claims, ...rest);
  const all = many(4);
  await clock.advance(2_000);
  assertEquals(await all, [true, true, "no", true]);
});

test("a request without a reply delays later requests only briefly", async () => {
  const { clock, on, call } = start();
  const { confirmOnReplicas: confirm } = on;
  on.confirmOnReplicas =
    () => (on.confirmOnReplicas = confirm, new Promise(() => {}));
  const all = Promise.all([call("a"), call("b", { waitMs: 5_000 })]);
  await clock.advance(2_000);
  assertEquals((await all)[1], true);
});

test("if a lock expires before replicas confirm it, a waiter acquires it again and other calls reject", async () => {
  for (const waitMs of [0, 9_000]) {
    const { clock, on } = start();
    const acquiring = acquireLock(on, "k", { replicas: 1, ttl: 1, waitMs })
      .then((lock) => lock.isAcquired(), (error) => error);
    await settle();
    clock.stall(1_200);
    await clock.advance(200);
    if (waitMs > 0) assertEquals(await acquiring, true);
    else assertInstanceOf(await acquiring, LockBackendError);
  }
});

test("the request to the replicas is repeated if the process was blocked past its timeout", async () => {
  const { clock, on, many } = start();
  const confirm = on.confirmOnReplicas!;
  // Like node-redis, write the command in a later turn of the event loop.
  on.confirmOnReplicas = async (...args) => {
    await new Promise<void>((go) => clock.setTimer(go, 0));
    return confirm(...args);
  };
  const all = many(3);
  await settle();
  clock.stall(1_200);
  await clock.advance(2_000);
  assertEquals(await all, [true, true, true]);
});

test("replicas get more time only once, however often the process is blocked", async () => {
  const { clock, server, call } = start();
  server.replicas = 0;
  let outcome = "";
  call("k").then((it) => outcome = it);
  for (let i = 0; i < 2; i++) {
    await settle();
    clock.stall(1_200);
    await clock.advance(10);
  }
  assert(/0 of 1 replicas/.test(outcome), outcome);
  await clock.advance(2_000);
});

test("releaseAll() ends a call that is waiting for replicas", async () => {
  const { clock, on, call } = start();
  const calling = call("k");
  await settle();
  await Promise.all([releaseAll(on, { force: true }), clock.advance(2_000)]);
  assertEquals(await calling, 'Cannot acquire "k": releaseAll() was called');
});

test("closing the client ends a call that is waiting for replicas", async () => {
  const { clock, on, server, call } = start();
  server.replicas = 0;
  const calling = call("k", { waitMs: 5_000 });
  await settle();
  on.isClosed = () => true;
  await clock.advance(6_000);
  assertEquals(await calling, 'Cannot acquire "k": the client is closed');
  assertEquals(server.queries, 1);
});

test("a lock that is acquired again is not held before its replicas have it", async () => {
  const { clock, on, server } = start();
  const acquiring = acquireLock(on, "k", { replicas: 1 });
  await clock.advance(100);
  const lock = await acquiring;
  await lock.release();
  server.replicas = 0;
  const attempt = () => lock.acquire().catch((error) => error.name);
  const first = attempt();
  await clock.advance(100);
  assertEquals(lock.isAcquired(), false);
  const both = Promise.all([first, attempt()]);
  await clock.advance(2_000);
  assertEquals(await both, Array(2).fill("LockReplicationError"));
});

test("replicas are not blamed for a request that the server refuses", async () => {
  const { clock, on, call } = start();
  const text = 'Cannot replicate "k": the server replied with ASK';
  on.confirmOnReplicas = () =>
    Promise.reject(new LockBackendError("k", text, undefined, "ASK"));
  const message = call("k");
  await clock.advance(2_000);
  assertEquals(
    await message,
    'Cannot acquire "k": 0 of 1 replicas confirmed it in 1000 ms: the server replied with ASK',
  );
});

testInFakeTime(
  "a lock that was lost before its replicas had it is not passed to the next waiter",
  async () => {
    const world = memory();
    let isGone = false;
    const on = withMethods(world, {
      async confirmOnReplicas(
        [{ key, owner }]: { key: string; owner: string }[],
      ) {
        if (isGone) return 1;
        isGone = true;
        await world.release({ key, owner });
        await world.tryAcquire({ key, owner: "theirs", ttlMs: 60_000 });
        return "taken";
      },
    });
    const before = await acquireLock(world, "k");
    const options = { waitMs: 200, replicas: 1 };
    const one = acquireLock(on, "k", options);
    const next = acquireLock(on, "k", { ...options, throwOnFail: false });
    await settle();
    await before.release();
    await assertRejects(() => one, LockNotAcquiredError);
    assertEquals(await next, null, "two holders");
  },
);

testInFakeTime(
  "a lock that a failover has lost is acquired again until replicas have it",
  async () => {
    const world = memory();
    const owners: string[] = [];
    const on = withMethods(world, {
      async confirmOnReplicas(
        [{ key, owner }]: { key: string; owner: string }[],
      ) {
        owners.push(owner);
        if (owners.length > 2) return 1;
        await world.release({ key, owner });
        return "absent";
      },
    });
    const options = { waitMs: 20_000, replicas: 1 };
    const lock = await acquireLock(on, "k", options);
    assertEquals([new Set(owners).size, lock.owner], [3, owners[2]]);
    assertEquals(await lock.release(), true);
    // Without `waitMs`, the call reports the loss instead.
    owners.length = 0;
    const once = () => acquireLock(on, "k", { replicas: 1 });
    await assertRejects(once, LockBackendError, "lost it before the replicas");
  },
);

test("a call that is cancelled while it waits for replicas ends within a second", async () => {
  const clock = new FakeClock();
  const world = memory({ clock });
  const waits: number[] = [];
  const on = withMethods(world, {
    confirmOnReplicas: (_claims: unknown, _replicas: number, ms: number) => {
      waits.push(ms);
      return waits.length < 12
        ? new Promise((go) => clock.setTimer(() => go(0), ms))
        : never();
    },
    release: never,
  });
  const call = new AbortController();
  const options = { ttl: 60, waitMs: 30_000, replicas: 1 };
  const { signal } = call;
  let outcome: unknown;
  void acquireLock(on, "k", { ...options, signal }).catch((error) =>
    outcome = error
  );
  await clock.advance(6_000);
  assertEquals(waits.length, 12);
  // Each wait must be short, because it blocks every other command on the connection.
  assert(Math.max(...waits) <= 320, `${waits}`);
  const stop = new Error("stop");
  call.abort(stop);
  await clock.advance(1_000); // The call waits this long for its release.
  assertEquals(outcome, stop);
});

for (
  const [ttl, waitMs, limitMs] of [
    [60, 0, 1_000],
    [60, 300, 1_000],
    [60, 5_000, 5_000],
    [3, 5_000, 1_000],
    [1.5, 0, 500],
  ]
) {
  test(`replicas have ${limitMs} ms to confirm a lock of ${ttl} s with waitMs ${waitMs}`, async () => {
    const clock = new FakeClock();
    const confirmed = [0, 1];
    const on = withMethods(memory({ clock }), {
      confirmOnReplicas: () => Promise.resolve(confirmed.shift() ?? 0),
    });
    let outcome: unknown;
    void acquireLock(on, "k", { ttl, waitMs, replicas: 2 })
      .catch((error) => outcome = error);
    await clock.advance(limitMs - 1);
    assertEquals(outcome, undefined);
    await clock.advance(1);
    assertInstanceOf(outcome, LockReplicationError);
    assertEquals(outcome.confirmed, 1, "the most there were");
    assertEquals((await on.inspect!("k")).owner, undefined);
  });
}

test("a request to the replicas is repeated only after a transient failure", async () => {
  for (const reply of ["READONLY", undefined, "NOPERM"]) {
    const clock = new FakeClock();
    const error = new LockBackendError("k", "Cannot ask", undefined, reply);
    let queries = 0;
    const on = withMethods(memory({ clock }), {
      confirmOnReplicas: () =>
        ++queries > 1 ? Promise.resolve(1) : Promise.reject(error),
    });
    const acquiring = acquireLock(on, "k", { replicas: 1 })
      .catch((error) => error);
    await clock.advance(100);
    const outcome = await acquiring;
    if (reply === "NOPERM") {
      assertEquals(outcome, error);
      assertEquals((await on.inspect!("k")).owner, undefined);
    } else {
      assertInstanceOf(outcome, DistributedLock);
      await outcome.release();
    }
  }
});

test("a missing confirmation is reported in time, even if the server is unresponsive", async () => {
  const clock = new FakeClock();
  const on = withMethods(memory({ clock }), {
    confirmOnReplicas: never,
    release: never,
  });
  let outcome: unknown;
  void acquireLock(on, "k", { ttl: 60, replicas: 1 }).catch((error) =>
    outcome = error
  );
  await clock.advance(2_050);
  assertInstanceOf(outcome, LockReplicationError);
});

test("a lock that is acquired again is confirmed by its replicas, too", async () => {
  const clock = new FakeClock();
  let confirmed = 1;
  const on = stub(memory({ clock }), {
    confirmOnReplicas: () => Promise.resolve(confirmed),
  });
  const lock = await acquireLock(on, "k", { ttl: 10, replicas: 1 });
  await lock.release();
  assert(await lock.acquire());
  await lock.release();
  confirmed = 0;
  const again = assertRejects(() => lock.acquire(), LockReplicationError);
  await clock.advance(1_000);
  await again;
  assertFalse(lock.isAcquired());
  assertEquals((await inspectLock(on, "k")).held, false);
});

test("a lock that reaches maxHoldMs before its confirmation reports that, and not a fault of the server", async () => {
  const { clock, call } = start();
  const outcome = call("k", { maxHoldMs: 10 });
  await clock.advance(2_000);
  assertEquals(
    await outcome,
    'Lost the lock "k": it was held for maxHoldMs (10 ms)',
  );
});

test("a call whose locks are never confirmed releases the last one, and then names that cause", async () => {
  const { clock, on, call } = start({ queue: undefined });
  const { release } = on;
  on.release = (hold) => pause(clock, 10).then(() => release.call(on, hold));
  on.confirmOnReplicas = () => pause(clock, 30).then(() => "absent");
  const outcome = call("k", { waitMs: 20 })
    .then(async (message) => [message, (await inspectLock(on, "k")).held]);
  await clock.advance(6_000);
  assertEquals(await outcome, [
    'Cannot acquire "k": the server lost it before the replicas confirmed it',
    false,
  ]);
});
