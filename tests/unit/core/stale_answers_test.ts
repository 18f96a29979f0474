/** An answer that was true when the server gave it may be out of date when it is used. */
import { assertEquals, assertInstanceOf, assertRejects } from "@std/assert";

import {
  acquireLock,
  type Backend,
  inspectLock,
  lead,
  LockBackendError,
  LockLostError,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

function start(): { clock: FakeClock; on: Backend } {
  const clock = new FakeClock();
  return { clock, on: memory({ clock }) };
}

test("no function begins whose lock has expired while another blocked the process", async () => {
  const { clock, on } = start();
  let hasBegun = false;
  await Promise.all([
    withLock(on, "a", () => clock.stall(2_000)),
    assertRejects(
      () => withLock(on, "b", () => hasBegun = true, { ttl: 1 }),
      LockLostError,
    ),
  ]);
  assertEquals(hasBegun, false);
});

test("once() runs nothing if its lock expires while it looks for a result", async () => {
  const { clock, on } = start();
  on.results!.read = () => (clock.stall(2_000), Promise.resolve(undefined));
  let hasBegun = false;
  await assertRejects(
    () => once(on, "k", () => hasBegun = true, { ttl: 1 }),
    LockLostError,
  );
  assertEquals(hasBegun, false);
});

for (const keys of ["a", ["a", "b"]]) {
  test(`a grant of ${keys} that comes too late is given back before the caller is told`, async () => {
    const { clock, on } = start();
    const server = memory({ clock });
    // The request is sent after the process was blocked.
    on.tryAcquire = (claim) => (clock.stall(2_000), server.tryAcquire(claim));
    on.tryAcquireAll = (
      ...args
    ) => (clock.stall(2_000), server.tryAcquireAll!(...args));
    let discarded = Promise.resolve();
    on.discard = (claim) => {
      discarded = discarded.then(settle).then(() => server.discard(claim));
    };
    on.discarded = () => discarded;
    await assertRejects(
      () => acquireLock(on, keys, { ttl: 1 }),
      LockBackendError,
      "longer than the lease",
    );
    assertEquals((await inspectLock(server, "a")).held, false);
  });
}

test("several keys are not called taken if the server has been away since it said so", async () => {
  const { clock, on } = start();
  await acquireLock(on, "b");
  const waiting = acquireLock(on, ["a", "b"], { waitMs: 8_000 })
    .catch((error) => error);
  await clock.advance(500);
  on.queue!.enqueue = () => Promise.reject(new Error("The server is down"));
  await clock.advance(14_000);
  assertInstanceOf(await waiting, LockBackendError);
});

test("several keys are not acquired again and again because of maxHoldMs", async () => {
  const { clock, on } = start();
  const holder = await acquireLock(on, "b");
  const waiting = acquireLock(on, ["a", "b"], { waitMs: 500, maxHoldMs: 5 })
    .catch((error) => error);
  await settle();
  const extend = on.extend.bind(on);
  on.extend = (...args) => (clock.stall(10), extend(...args));
  await holder.release();
  assertEquals([(await waiting).reason, clock.now() < 100], ["max-hold", true]);
});

test("lead() goes on if its first grant comes too late", async () => {
  const { clock, on } = start();
  const leading = lead(on, "k", () => "led", { ttl: 1 }).catch(String);
  clock.stall(2_000);
  await clock.advance(3_000);
  assertEquals(await leading, "led");
});

test("lead() says so if every grant comes too late", async () => {
  const { clock, on } = start();
  const tryAcquire = on.tryAcquire.bind(on);
  on.tryAcquire = (claim) => (clock.stall(2_000), tryAcquire(claim));
  let outcome: unknown;
  lead(on, "k", () => {}, { ttl: 1 }).catch((error) => outcome = error);
  await clock.advance(20_000);
  assertInstanceOf(outcome, LockBackendError);
});

test("lead() goes on if its server has refused it, and is away then", async () => {
  const { clock, on } = start();
  const { tryAcquire, queue } = on;
  const { enqueue } = queue!;
  let calls = 0;
  on.tryAcquire = queue!.enqueue = () => {
    const reply = calls++ === 0 ? "READONLY" : undefined;
    return Promise.reject(
      new LockBackendError("k", "failed", undefined, reply),
    );
  };
  const leading = lead(on, "k", () => "led").catch(String);
  await clock.advance(3_000);
  on.tryAcquire = tryAcquire;
  queue!.enqueue = enqueue;
  await clock.advance(10_000);
  assertEquals(await leading, "led");
});

test("lead() outlasts a server that has become full, but not one that is full at once", async () => {
  const { clock, on } = start();
  const { tryAcquire, queue } = on;
  const { enqueue } = queue!;
  const full = new LockBackendError("k", "failed", undefined, "OOM");
  let terms = 0;
  const leading = lead(on, "k", () => {
    if (++terms > 1) return "led";
    on.tryAcquire = queue!.enqueue = () => Promise.reject(full);
    throw new LockLostError("k", "taken");
  }).catch(String);
  await clock.advance(5_000);
  assertEquals(await lead(on, "k", () => {}).catch((error) => error), full);
  on.tryAcquire = tryAcquire;
  queue!.enqueue = enqueue;
  await clock.advance(5_000);
  assertEquals(await leading, "led");
});

test("lead() pauses if its function finds a lock lost that is held", async () => {
  const { clock, on } = start();
  const begunAt: number[] = [];
  const leading = lead(on, "k", () => {
    if (begunAt.push(clock.now()) < 3) throw new LockLostError("k", "taken");
  });
  await clock.advance(5_000);
  await leading;
  assertEquals(begunAt, [0, 1_000, 2_000]);
});

test("lead() steps down without a pause", async () => {
  const { clock, on } = start();
  const end = new AbortController();
  const leading = lead(on, "k", ({ signal }) => {
    end.abort();
    signal.throwIfAborted();
  }, { signal: end.signal }).then(() => clock.now());
  await clock.advance(5_000);
  assertEquals(await leading, 0);
});

test("once() gives up on a server that was there before it began, and never since", async () => {
  const { clock, on } = start();
  await acquireLock(on, "other");
  on.results!.read = () =>
    Promise.reject(new LockBackendError("k", "no answer"));
  let outcome: unknown;
  once(on, "k", () => 1).catch((error) => outcome = error);
  await clock.advance(6_000);
  assertInstanceOf(outcome, LockBackendError);
});

test("a refresh that fails as another lock is taken is reported", async () => {
  const clock = new FakeClock();
  const told: string[] = [];
  const on = memory({ clock, onEvent: ({ type }) => told.push(type) });
  const options = { keep: 1, stale: 60 };
  await once(on, "k", () => 1, options);
  await acquireLock(on, "inner");
  await clock.advance(2_000);
  await once(on, "k", () => withLock(on, "inner", () => 2), options);
  await settle();
  assertEquals(told.at(-1), "refresh-failed");
});

test("a lock with graceMs is held while its lease is being shortened", async () => {
  const { clock, on } = start();
  const options = { ttl: 10, graceMs: 3_000, maxHoldMs: 3_000 };
  const lock = await acquireLock(on, "k", options);
  await clock.advance(2_500);
  const extending = lock.extend(2).catch(String);
  assertEquals([lock.isAcquired(), await extending], [true, undefined]);
});

for (
  const [what, release, reason] of [
    ["fails", () => Promise.reject(new Error("ENETUNREACH")), "unreachable"],
    ["is sent twice", () => Promise.resolve("unclear"), "unreachable"],
    ["finds no lock", () => Promise.resolve("absent"), "expired"],
  ] as const
) {
  test(`withLock() reports a loss if the machine has slept, and its release ${what}`, async () => {
    const { clock, on } = start();
    Object.assign(on, { release, inquire: () => new Promise(() => {}) });
    const running = withLock(on, "k", () => clock.suspend(60_000));
    const error = await assertRejects(() => running, LockLostError);
    assertEquals(error.reason, reason);
  });
}

test("withLock() reports no loss if only the clock was set", async () => {
  const { clock, on } = start();
  assertEquals(await withLock(on, "k", () => (clock.stepWall(60_000), 7)), 7);
});

test("after a sleep, a slow answer to the release is a loss, and is told once", async () => {
  for (const answerMs of [3_990, 6_000]) {
    const clock = new FakeClock();
    const events: string[] = [];
    const on = memory({ clock, onEvent: ({ type }) => events.push(type) });
    const release = () => pause(clock, answerMs).then(() => "absent");
    const inquire = () => new Promise(() => {});
    Object.assign(on, { release, inquire, isLocal: false });
    const running = withLock(on, "k", () => clock.suspend(60_000), { ttl: 4 });
    await Promise.all([
      assertRejects(() => running, LockLostError),
      clock.advance(7_000),
    ]);
    assertEquals(events, ["acquired", "lost"]);
  }
});

for (const hasSlept of [true, false]) {
  const what = hasSlept
    ? "does not begin after a sleep"
    : "begins after a set clock";
  /** Lets the time jump; in a sleep the lease runs out. */
  const jump = async (clock: FakeClock, on: Backend) => {
    if (hasSlept) await on.forceRelease!("k");
    clock.suspend(60_000);
  };
  // No timer fires: those of a user's test may be fake.
  const end = (running: Promise<unknown>) =>
    running.catch((error) => assertInstanceOf(error, LockLostError));

  test(`withLock() ${what} between its request and the grant`, async () => {
    const { clock, on } = start();
    const tryAcquire = on.tryAcquire.bind(on);
    on.tryAcquire = (claim) => tryAcquire(claim).finally(() => jump(clock, on));
    let runs = 0;
    await end(withLock(on, "k", () => runs++));
    assertEquals(runs, hasSlept ? 0 : 1);
  });

  test(`once() ${what} while it looks for a result`, async () => {
    const { clock, on } = start();
    on.results!.read = () => jump(clock, on).then(() => undefined);
    let runs = 0;
    await end(once(on, "k", () => runs++));
    assertEquals(runs, hasSlept ? 0 : 1);
  });
}

test("withLock() does not wait a whole lease to learn whether it may begin", async () => {
  const { clock, on } = start();
  const tryAcquire = on.tryAcquire.bind(on);
  on.tryAcquire = (claim) =>
    tryAcquire(claim).finally(() => clock.suspend(1e6));
  Object.assign(on, { inquire: () => new Promise(() => {}), isLocal: false });
  const running = withLock(on, "k", () => {}, { ttl: 600 }).catch((it) => it);
  await clock.advance(6_000);
  assertEquals(
    (await Promise.race([running, settle()]))?.reason,
    "unreachable",
  );
});

test("withLock() asks again for its first key if the clock is set while it asks for the second", async () => {
  const { clock, on } = start();
  const tryAcquireAll = on.tryAcquireAll!.bind(on);
  on.tryAcquireAll = (claims) =>
    tryAcquireAll(claims).finally(() => clock.suspend(60_000));
  const inquire = on.inquire!.bind(on);
  let isSet = false;
  on.inquire = async (claim) => {
    if (claim.key === "b" && !isSet) {
      isSet = true;
      await pause(clock, 50);
      clock.suspend(60_000);
    } else await pause(clock, 10);
    return await inquire(claim);
  };
  const running = withLock(on, ["a", "b"], (lock) => lock.isAcquired());
  await clock.advance(1_000);
  assertEquals([isSet, await running], [true, true]);
});

for (const ttl of [2, 30]) {
  test(`a server that falls silent during a wait was not so for all of it (ttl ${ttl})`, async () => {
    const { clock, on } = start();
    Object.assign(on, { isLocal: false });
    await acquireLock(on, "k", { ttl: 600 });
    const waiting = assertRejects(
      () => acquireLock(on, "k", { ttl, waitMs: 60_000 }),
      LockBackendError,
      "no answer from the server by the end of the wait",
    );
    await clock.advance(40_000);
    on.queue!.enqueue = () => new Promise(() => {});
    await clock.advance(30_000);
    await waiting;
  });
}
