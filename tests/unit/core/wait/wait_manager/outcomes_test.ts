/**
 * A wait ends with the right outcome: the lock, a refusal that is still current, or the server's
 * failure.
 */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  forceRelease,
  inspectLock,
  LockBackendError,
  type LockOptions,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../../../src/core/util/clock.ts";
import { waitManagerOf } from "../../../../../src/core/wait/wait_manager.ts";
import { FakeClock, settle } from "../../../../support/time/fake_clock.ts";
import { stub } from "../../../../support/stub.ts";
import { test } from "../../../../support/test.ts";
import {
  held,
  ignore,
  intercept,
  outcomeOf,
  PATIENT,
  replace,
  start,
  TTL,
} from "../fixtures.ts";
import {
  never,
  withSlowRequests,
} from "../../../../support/models/fake_servers.ts";

test("waiters fail immediately when the client is closed, and later ones don't", async () => {
  const { clock, on, queue, wait } = start();
  const listener = intercept(queue, () => false);
  const holder = await acquireLock(on, "k", { ttl: TTL });
  const all = [wait(), wait({ waitMs: Infinity }), wait({ localTurns: 16 })];
  await settle();
  listener().onClosed();
  for (const waiting of all) {
    const error = await outcomeOf(waiting);
    assertInstanceOf(error, LockBackendError);
    assertEquals(error.message, 'Cannot wait for "k": the client was closed');
  }
  assertEquals((await inspectLock(on, "k")).waiting, 0);
  const next = wait();
  await clock.advance(100);
  await holder.release();
  await held(next);
});

test("a waiter does not report a failure from which the server has recovered", async () => {
  for (const reply of [undefined, "LOADING"]) {
    const { clock, on, queue, wait } = start();
    await acquireLock(on, "k", { ttl: TTL });
    const waiting = wait({ waitMs: 10_000, throwOnFail: false });
    await settle();
    let failures = 0;
    replace(queue, "enqueue", (enqueue) => (requests) => {
      if (failures++ > 2) return enqueue(requests);
      return Promise.reject(new LockBackendError("k", "no", undefined, reply));
    });
    await clock.advance(5_000);
    assert(failures > 3, `${failures} questions`);
    assertEquals(await outcomeOf(waiting), undefined);
    await clock.advance(5_000);
    const refusal = await outcomeOf(waiting);
    assertEquals((refusal as Error).name, "LockNotAcquiredError");
  }
});

test("a permanent failure is reported immediately", async () => {
  const { on, queue, wait } = start();
  await acquireLock(on, "k", { ttl: TTL });
  const error = new LockBackendError("k", "no", undefined, "NOPERM");
  replace(queue, "enqueue", () => () => Promise.reject(error));
  assertStrictEquals(await outcomeOf(wait({ waitMs: Infinity })), error);
});

for (const isTaken of [false, true]) {
  const what = isTaken ? "a refusal" : "the lock";
  test(`the first reply gives a waiter ${what}, however short its waitMs`, async () => {
    const { clock, on, wait } = start();
    if (isTaken) await acquireLock(on, "k", { ttl: TTL });
    replace(on, "tryAcquire", (tryAcquire) => async (claim) => {
      await new Promise<void>((go) => void clock.setTimer(go, 1_000));
      return await tryAcquire(claim);
    });
    const waiting = wait({ waitMs: 1 });
    await clock.advance(999);
    assertEquals(await outcomeOf(waiting), undefined);
    await clock.advance(10);
    if (!isTaken) return void await held(waiting);
    const refusal = await outcomeOf(waiting);
    assertEquals((refusal as Error).name, "LockNotAcquiredError");
  });
}

test("an unresponsive server is not reported as a taken lock", async () => {
  const { clock, on, queue, wait } = start();
  replace(on, "tryAcquire", () => never);
  replace(queue, "enqueue", () => never);
  const all = [{}, { label: "b" }, { localTurns: 16 }, { fencing: true }]
    .map((options, i) => wait({ waitMs: 200 + 100 * i, ...options }));
  await clock.advance(5_500);
  for (const waiting of all) {
    assertInstanceOf(await outcomeOf(waiting), LockBackendError);
  }
});

for (const idleMs of [0, 10_500]) {
  test(`a new call waits through a disconnect just after a ${idleMs ? "renewal" : "grant"}`, async () => {
    const { clock, on, queue, wait } = start();
    const other = await acquireLock(on, "other", { ttl: 30, autoExtend: true });
    await clock.advance(idleMs);
    const cut = () => () => Promise.reject(new LockBackendError("k", "cut"));
    const undo = [
      replace(on, "tryAcquire", cut),
      replace(queue, "enqueue", cut),
    ];
    const waiting = wait();
    await settle();
    for (const restore of undo) restore();
    await clock.advance(200);
    await (await held(waiting)).release();
    await other.release();
  });
}

const SERVERS = [
  ["slow", 300, "granted"],
  ["unresponsive", 1e6, "LOCK_BACKEND"],
] as const;

/**
 * Sets up a lock that is taken for 2 s, on a server that can be made to ignore waiters' requests.
 */
async function taken() {
  const clock = new FakeClock();
  const on = stub(memory({ clock }), { isLocal: false });
  await acquireLock(on, "k", { ttl: 2 });
  const server = { isSilent: false };
  const { enqueue } = on.queue!;
  on.queue!.enqueue = (...args) =>
    server.isSilent ? new Promise(() => {}) : enqueue.apply(on.queue, args);
  waitManagerOf(on, on.queue!).onNotified = () => {};
  const call = (options: LockOptions) =>
    withLock(on, "k", () => "ran", options).catch((error) => error.code);
  return { clock, server, call };
}

for (const end of ["expired", "was released by force"]) {
  for (const [name, delayMs, outcome] of SERVERS) {
    test(`a lock that ${end} is not reported as taken if the server is ${name}`, async () => {
      const clock = new FakeClock();
      const on = stub(memory({ clock }), { isLocal: false });
      const options = { ttl: 10, waitMs: 100 };
      await acquireLock(on, "k", options);
      await clock.advance(end === "expired" ? 11_000 : 1_000);
      await forceRelease(on, "k");
      const [{ tryAcquire }, { enqueue }] = [on, on.queue!];
      const late = <T>(send: () => Promise<T>) =>
        pause(clock, delayMs).then(send);
      on.tryAcquire = (claim) => late(() => tryAcquire.call(on, claim));
      on.queue!.enqueue = (...args) =>
        late(() => enqueue.apply(on.queue, args));
      const next = acquireLock(on, "k", options)
        .then(() => "granted", (error) => error.code);
      await clock.advance(6_000);
      assertEquals(await next, outcome);
    });
  }
}

test("a refusal goes stale during an outage, even if calls have different leases", async () => {
  const { clock, server, call } = await taken();
  const calls = [];
  for (let i = 0; i < 12; i++) {
    calls.push(call({ ttl: i % 2 ? 10 : 30, waitMs: 1_500 }));
    await clock.advance(1_000);
    server.isSilent = i > 0;
  }
  await clock.advance(6_000);
  const outcomes = await Promise.all(calls);
  assertEquals(outcomes.slice(5), Array(7).fill("LOCK_BACKEND"));
});

test("a new call sends a request, however long the server was unresponsive before", async () => {
  const { clock, server, call } = await taken();
  const first = call({ waitMs: Infinity });
  await clock.advance(500);
  server.isSilent = true;
  await clock.advance(21_000);
  server.isSilent = false;
  const second = call({ waitMs: 2_000 });
  await clock.advance(30_000);
  assertEquals([await first, await second], ["ran", "ran"]);
});

for (const isEndless of [false, true]) {
  test(`a refusal without retryAfterMs is ${isEndless ? "" : "not "}reported as a lock without expiry`, async () => {
    const clock = new FakeClock();
    const on: Backend = memory({ clock });
    on.tryAcquire = () => Promise.resolve({ granted: false, isEndless });
    on.queue!.enqueue = () => new Promise(() => {});
    const call = acquireLock(on, "k", { waitMs: 10 }).catch((error) => error);
    await clock.advance(200);
    const { code, cause } = await call;
    assertEquals(
      [code, /no expiry/.test(cause)],
      ["LOCK_NOT_ACQUIRED", isEndless],
    );
  });
}

test("a refusal from before an outage does not count for the next waiter", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  await acquireLock(on, "k", { ttl: 60 });
  const first = new AbortController();
  acquireLock(on, "k", { ...PATIENT, signal: first.signal }).catch(ignore);
  // This waiter has another ttl, so it needs its own request.
  const second = acquireLock(on, "k", { ttl: 20, waitMs: 5_500 }).catch((
    error,
  ) => error);
  await clock.advance(100);
  on.queue!.enqueue = () => new Promise(() => {});
  await clock.advance(4_800);
  first.abort();
  await clock.advance(10_000);
  assertEquals((await second).name, "LockBackendError");
});

test("a slow grant is kept if there is no time for another request", async () => {
  const clock = new FakeClock();
  const on = stub(memory({ clock }), { isLocal: false });
  const [{ tryAcquire }, { enqueue }] = [on, on.queue!];
  on.tryAcquire = (claim) =>
    pause(clock, 700).then(() => tryAcquire.call(on, claim));
  on.queue!.enqueue = (all) =>
    pause(clock, 700).then(() => enqueue.call(on.queue, all));
  const call = withLock(on, "k", () => "ran", { ttl: 1, waitMs: 200 }).catch(
    String,
  );
  await clock.advance(3_000);
  assertEquals(await call, "ran");
});

test("a grant that is read after a stall is renewed, even though waitMs has run out", async () => {
  const { clock, on } = withSlowRequests(60);
  const { tryAcquire } = on;
  let sendReply = () => {};
  on.tryAcquire = async (claim) => {
    const grant = await tryAcquire(claim);
    await new Promise<void>((go) => sendReply = go);
    return grant;
  };
  const waiting = acquireLock(on, "k", { ttl: 5, waitMs: 10 });
  await clock.advance(200);
  clock.stall(4_000);
  sendReply();
  const [lock] = await Promise.all([waiting, clock.advance(200)]);
  assert(await lock.release());
});

for (const ttl of [2, 30]) {
  test(`the error says that the server became unresponsive during the wait (ttl ${ttl})`, async () => {
    const clock = new FakeClock();
    const on = memory({ clock });
    stub(on, { isLocal: false });
    await acquireLock(on, "k", { ttl: 600 });
    const waiting = assertRejects(
      () => acquireLock(on, "k", { ttl, waitMs: 60_000 }),
      LockBackendError,
      "the server did not reply by the end of the wait",
    );
    await clock.advance(40_000);
    on.queue!.enqueue = () => new Promise(() => {});
    await clock.advance(30_000);
    await waiting;
  });
}

test("a waitMs shorter than the round trip still gets a refusal, for one key or several", async () => {
  const clock = new FakeClock();
  const world = memory({ clock });
  const taken = await acquireLock(world, "taken", { ttl: 60 });
  // Every attempt takes 6 ms.
  const slow = new Proxy(world, {
    get(target, name) {
      const value = Reflect.get(target, name);
      const isAttempt = String(name).startsWith("tryAcquire");
      if (!isAttempt || value === undefined) return value;
      return async (...args: unknown[]) => {
        await new Promise<void>((go) => clock.setTimer(go, 6));
        return value.apply(target, args);
      };
    },
  });
  for (const keys of ["taken", ["other", "taken"]]) {
    for (const waitMs of [0, 1, 3]) {
      const hurry = { waitMs, throwOnFail: false } as const;
      const acquiring = acquireLock(slow, keys, hurry);
      await clock.advance(100);
      assertEquals(await acquiring, null);
    }
  }
  await taken.release();
});
