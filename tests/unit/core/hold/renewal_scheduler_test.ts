/** Renewal in the background keeps a lock held, or reports why it was lost. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  type DistributedLock,
  LockBackendError,
  LockLostError,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { toBackendError } from "../../../../src/backends/postgres/failure.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { stub } from "../../../support/stub.ts";
import { test } from "../../../support/test.ts";
import {
  failWithoutReply,
  never,
  withFault,
} from "../../../support/models/fake_servers.ts";

const TTL_MS = 12_000;
const TERMS = { ttl: TTL_MS / 1000, autoExtend: true };

/** Sets up a server that can be made to fail renewals, and records each of them. */
function open() {
  const clock = new FakeClock();
  const inner = memory({ clock });
  /** The time of each renewal, and the number of locks in it. */
  const renewals: [at: number, holds: number][] = [];
  const server = {
    /** How the next renewals fail. The server works again after these. */
    fails: [] as ("rejects" | "hangs" | "loses the reply")[],
    isDead: false,
  };
  const extend = inner.extend.bind(inner);
  inner.extend = async (claims) => {
    renewals.push([clock.now(), claims.length]);
    const how = server.isDead ? "rejects" : server.fails.shift();
    if (how === "hangs") return new Promise(() => {});
    if (how === "loses the reply") await extend(claims);
    if (how !== undefined) {
      throw new LockBackendError(claims[0].key, "the server is away");
    }
    return extend(claims);
  };
  const on: Backend = inner;
  return { clock, on, renewals, server };
}

function whyLost({ signal }: DistributedLock): LockLostError {
  assertInstanceOf(signal.reason, LockLostError);
  return signal.reason;
}

test("a lock is renewed at a third of its lease, for as long as it is held", async () => {
  const { clock, on, renewals } = open();
  const lock = await acquireLock(on, "k", TERMS);
  const { signal } = lock;
  await clock.advance(20 * TTL_MS);
  assertEquals(renewals.length, 60);
  assertEquals(renewals[0], [TTL_MS / 3, 1]);
  assertFalse(signal.aborted);
  assertEquals(await lock.release(), true);
  assertEquals(clock.pending, 0);
  await clock.advance(TTL_MS);
  assertEquals(renewals.length, 60, "renewed after its release");
});

test("by default, withLock() renews its lock and acquireLock() does not", async () => {
  const { clock, on, renewals } = open();
  const lock = await acquireLock(on, "k", { ttl: 12 });
  await clock.advance(TTL_MS);
  assertEquals([renewals.length, lock.isAcquired()], [0, false]);
  await withLock(on, "k", async (lock) => {
    await clock.advance(3 * TTL_MS);
    lock.assertHeld();
  }, { ttl: 12 });
  assertEquals(renewals.length, 9);
  assertEquals(clock.pending, 0);
});

for (const how of ["rejects", "hangs", "loses the reply"] as const) {
  test(`a lock stays held while the server ${how} two times out of three`, async () => {
    const { clock, on, renewals, server } = open();
    const lock = await acquireLock(on, "k", TERMS);
    const { signal } = lock;
    for (let i = 0; i < 30; i++) {
      server.fails.push(how, how);
      await clock.advance(TTL_MS);
    }
    assertFalse(signal.aborted);
    assert(renewals.length < 30 * 8, "a busy loop");
    server.fails = [];
    assertEquals(await lock.release(), true);
    assertEquals(clock.pending, 0);
  });
}

test("if the server is down, a lock is lost as unreachable before it expires there", async () => {
  const { clock, on, renewals, server } = open();
  const lock = await acquireLock(on, "k", TERMS);
  const { signal } = lock;
  server.isDead = true;
  await clock.advance(TTL_MS * 0.98);
  assertFalse(signal.aborted);
  await clock.advance(TTL_MS * 0.02 - 100);
  assert(signal.aborted, "not told in time");
  const loss = whyLost(lock);
  assertEquals(loss.reason, "unreachable");
  assertInstanceOf(loss.cause, LockBackendError);
  assert(renewals.length >= 5 && renewals.length <= 10, `${renewals.length}`);
  assertEquals(clock.pending, 0, "it goes on trying");
});

test("the error for a lost lock explains the server's reply code", async () => {
  const { clock, on } = open();
  const lock = await acquireLock(on, 'a": b', TERMS);
  on.extend = ([{ key }]) =>
    Promise.reject(toBackendError("extend", key, { code: "53100" }));
  await clock.advance(TTL_MS);
  assertEquals(
    whyLost(lock).message,
    `Lost the lock "a": b": it could not be renewed, because the server replied with 53100: the server's disk is full`,
  );
});

test("a loss includes the reply with which the server refused the renewal", async () => {
  const { clock, on } = open();
  const lock = await acquireLock(on, "k", TERMS);
  const { signal } = lock;
  on.extend = ([{ key }]) => {
    const text = `Cannot extend "${key}": the server replied with MISCONF`;
    return Promise.reject(
      new LockBackendError(key, text, undefined, "MISCONF"),
    );
  };
  await clock.advance(TTL_MS);
  assert(signal.aborted);
  const { reason, message } = whyLost(lock);
  const why =
    "it could not be renewed, because the server replied with MISCONF";
  assertEquals([reason, message], ["unreachable", `Lost the lock "k": ${why}`]);
});

test("the next renewal reports the loss of a lock that was taken or deleted", async () => {
  const { clock, on } = open();
  const [taken, deleted] = await Promise.all([
    acquireLock(on, "taken", TERMS),
    acquireLock(on, "deleted", TERMS),
  ]);
  await on.release(taken);
  await on.tryAcquire({ key: "taken", owner: "other", ttlMs: 99_000 });
  await on.release(deleted);
  await clock.advance(TTL_MS / 3);
  assertEquals(whyLost(taken).reason, "taken");
  assertEquals(whyLost(deleted).reason, "deleted");
  assertEquals(clock.pending, 0);
});

test("a renewal whose reply is read after the lease has ended does not keep the lock", async () => {
  const { clock, on } = open();
  const lock = await acquireLock(on, "k", TERMS);
  const { signal } = lock;
  const extend = on.extend.bind(on);
  let sendReply = () => {};
  on.extend = async (...args) => {
    const verdicts = await extend(...args);
    await new Promise<void>((read) => sendReply = read);
    return verdicts;
  };
  await clock.advance(TTL_MS / 3);
  clock.stall(TTL_MS * 0.7);
  // The event loop runs what is overdue, and then reads what has arrived.
  clock.setTimer(() => sendReply(), 0);
  await clock.advance(1);
  assertEquals(signal.aborted, true);
  on.extend = extend;
  await lock.release();
  assertEquals(clock.pending, 0);
});

test("a lock is not renewed after a stall that outlasts its lease", async () => {
  const { clock, on, renewals } = open();
  const lock = await acquireLock(on, "k", TERMS);
  clock.stall(TTL_MS);
  await on.tryAcquire({ key: "k", owner: "other", ttlMs: 99_000 });
  await clock.advance(TTL_MS);
  assertEquals(renewals, []);
  assertEquals(whyLost(lock).reason, "expired");
  assertEquals(clock.pending, 0);
});

test("all locks of a backend are renewed together", async () => {
  const { clock, on, renewals } = open();
  const locks: DistributedLock[] = [];
  // Spread the locks over a whole renewal period, so that no two are due at the same moment.
  for (let i = 0; i < 1_000; i++) {
    locks.push(await acquireLock(on, `k${i}`, TERMS));
    await clock.advance(TTL_MS / 3 / 1_000);
  }
  await clock.advance(TTL_MS / 3);
  renewals.length = 0;
  const PERIODS = 30;
  await clock.advance(PERIODS * TTL_MS / 3);
  const perPeriod = renewals.length / PERIODS;
  assert(perPeriod <= 10, `${perPeriod} commands per period`);
  // Batches must stay small, because a script blocks the server while it runs.
  assert(renewals.every(([, holds]) => holds <= 250), "too many at once");
  assert(locks.every((lock) => lock.isAcquired()));
  assertEquals(clock.pending, 1, "one timer for all");
  await Promise.all(locks.map((lock) => lock.release()));
  assertEquals(clock.pending, 0);
});

test("maxHoldMs ends renewal, and then the hold", async () => {
  const { clock, on, renewals } = open();
  const lock = await acquireLock(on, "k", { ...TERMS, maxHoldMs: 30_000 });
  const { signal } = lock;
  await clock.advance(29_999);
  assertFalse(signal.aborted);
  await clock.advance(1);
  assertEquals(whyLost(lock).reason, "max-hold");
  const [last] = renewals.at(-1)!;
  assert(last < 30_000 && last > 30_000 - TTL_MS);
  // One renewal too many would block other callers for longer.
  const [before] = renewals.at(-2)!;
  assert(before + TTL_MS * 0.99 - 2 < 30_000, `${renewals}`);
  assertEquals(clock.pending, 0);
  assertEquals(await lock.release(), true, "it was still ours to free");
});

test("extend() to more than the ttl is not undone by renewal", async () => {
  const { clock, on } = open();
  const lock = await acquireLock(on, "k", TERMS);
  await lock.extend(60);
  for (let i = 0; i < 40; i++) {
    await clock.advance(1_000);
    assert(lock.remainingMs >= 60_000 * 0.99 - 2 - (i + 1) * 1_000);
  }
  await clock.advance(60_000);
  assert(lock.isAcquired(), "renewed once that was needed");
  await lock.release();
});

test("a lock is still renewed after an extension to many times its ttl", async () => {
  const { clock, on } = open();
  const lock = await acquireLock(on, "k", TERMS);
  await lock.extend(3_600);
  await clock.advance(3_600_000);
  lock.assertHeld();
  await lock.release();
});

test("withLock() reports a loss during its callback, unless the callback threw", async () => {
  const { clock, on } = open();
  const lose = async (lock: DistributedLock) => {
    await on.release(lock);
    await clock.advance(TTL_MS);
  };
  const thrown = await withLock(on, "k", lose, TERMS).catch((error) => error);
  assertInstanceOf(thrown, LockLostError);
  assertEquals(thrown.reason, "deleted");
  const bad = new Error("fn");
  const caught = await withLock(on, "k", async (lock) => {
    await lose(lock);
    throw bad;
  }, TERMS).catch((error) => error);
  assertStrictEquals(caught, bad);
  assertInstanceOf(bad.cause, LockLostError);
  const cause = new Error("fn", { cause: "of its own" });
  await withLock(on, "k", async (lock) => {
    await lose(lock);
    throw cause;
  }, TERMS).catch(() => {});
  assertEquals(cause.cause, "of its own");
  assertEquals(clock.pending, 0);
});

test("a failed release hides neither the result nor the error of withLock()'s callback", async () => {
  const { on } = open();
  const failing: Backend = stub(on, {
    release: () => Promise.reject(new LockBackendError("k", "away")),
  });
  const discarded: string[] = [];
  failing.discard = ({ key }) => void discarded.push(key);
  assertEquals(await withLock(failing, "k1", () => 7), 7);
  const bad = new Error("fn");
  const caught = await withLock(failing, "k2", () => Promise.reject(bad))
    .catch((error) => error);
  assertStrictEquals(caught, bad);
  assertEquals(discarded, ["k1", "k2"], "freed in the background");
});

/** Like `open()`, with a client that reports a reconnect when `reconnect()` is called. */
function openReconnecting() {
  const world = open();
  const listeners = new Set<() => void>();
  world.on.onReconnect = (listener) => {
    listeners.add(listener);
    return () => listeners.delete(listener);
  };
  const reconnect = () => listeners.forEach((listener) => listener());
  return { ...world, listeners, reconnect };
}

test("a reconnect renews all locks with autoExtend together", async () => {
  const { clock, on, renewals, listeners, reconnect } = openReconnecting();
  const locks = [
    await acquireLock(on, "a", TERMS),
    await acquireLock(on, "b", TERMS),
    await acquireLock(on, "c", { ...TERMS, autoExtend: false }),
  ];
  for (const { signal } of locks) assertFalse(signal.aborted);
  reconnect();
  await clock.advance(TTL_MS / 2);
  assertEquals(renewals, [[1, 2], [1 + TTL_MS / 3, 2]]);
  for (const lock of locks) await lock.release();
  assertEquals([listeners.size, clock.pending], [0, 0]);
});

test("many reconnects cause one renewal a second, and one after the last", async () => {
  const { clock, on, renewals, reconnect } = openReconnecting();
  await using _lock = await acquireLock(on, "k", TERMS);
  for (let i = 0; i < 30; i++) {
    reconnect();
    await clock.advance(50);
  }
  await clock.advance(2_000);
  assertEquals(renewals.map(([at]) => at), [1, 1_001, 2_001]);
});

test("a reconnect restores a long lease that the server has missed", async () => {
  const { clock, on, reconnect } = openReconnecting();
  await using lock = await acquireLock(on, "k", TERMS);
  await lock.extend(120);
  await on.extend([{ key: "k", owner: lock.owner, ttlMs: TTL_MS }]);
  await clock.advance(1_000);
  reconnect();
  await clock.advance(1);
  assert(
    (await on.inquire(lock)).leftMs > TTL_MS,
    "before the regular renewal",
  );
  await clock.advance(3 * TTL_MS);
  assert(lock.isAcquired());
  const { verdict, leftMs } = await on.inquire(lock);
  assertEquals([verdict, leftMs], ["done", 120_000 - clock.now()]);
});

for (const maxHoldMs of [Infinity, 100_000]) {
  test(`the regular renewal restores a long lease, with a maxHoldMs of ${maxHoldMs}`, async () => {
    const { clock, on } = open();
    await using lock = await acquireLock(on, "k", { ...TERMS, maxHoldMs });
    await lock.extend(120);
    await on.extend([{ key: "k", owner: lock.owner, ttlMs: TTL_MS }]);
    await clock.advance(3 * TTL_MS);
    const { verdict, leftMs } = await on.inquire(lock);
    assertEquals([verdict, leftMs], ["done", 120_000 - clock.now()]);
  });
}

test("the loss of a long lease is noticed within a third of ttl", async () => {
  const { clock, on } = open();
  const lock = await acquireLock(on, "k", TERMS);
  await lock.extend(3_600);
  await clock.advance(10 * TTL_MS);
  await on.release(lock);
  await clock.advance(TTL_MS / 3);
  assertEquals(whyLost(lock).reason, "deleted");
});

test("an unresponsive server gets few renewals of a long lease, and some near its end", async () => {
  const { clock, on, renewals, server } = open();
  await using lock = await acquireLock(on, "k", TERMS);
  await lock.extend(600);
  server.fails = Array(1_000).fill("hangs");
  await clock.advance(600_000 - TTL_MS);
  assert(renewals.length < 25, `${renewals.length} renewals`);
  server.fails = [];
  await clock.advance(2 * TTL_MS);
  assert(lock.isAcquired());
});

test("one lost renewal does not lose a lock that was extended for long", async () => {
  for (const lost of [never, failWithoutReply]) {
    const clock = new FakeClock();
    const on = withFault(
      memory({ clock }),
      "extend",
      (nth) => nth === 2 ? lost() : undefined,
    );
    const lock = await acquireLock(on, "k", { ttl: 1, autoExtend: true });
    await lock.extend(12);
    await clock.advance(60_000);
    assert(lock.isAcquired());
    await lock.release();
  }
});

test("a long extension is not cut short by the renewal of other locks", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const options = { ttl: 1, autoExtend: true };
  const other = await acquireLock(on, "other", options);
  const lock = await acquireLock(on, "k", options);
  await lock.extend(12);
  await clock.advance(9_000);
  assert(lock.remainingMs > 2_000, `${lock.remainingMs} ms`);
  await Promise.all([lock.release(), other.release()]);
});

test("extend() does not wait for a renewal that gets no reply", async () => {
  const clock = new FakeClock();
  const on = withFault(
    memory({ clock }),
    "extend",
    (nth) => nth === 1 ? never() : undefined,
  );
  const lock = await acquireLock(on, "k", { ttl: 2, autoExtend: true });
  await clock.advance(3_000);
  let isExtended = false;
  const extending = lock.extend(2).then(() => isExtended = true);
  await clock.advance(350);
  assert(isExtended, "it waits for what may never come");
  await extending;
  assert(lock.isAcquired());
  await lock.release();
});

for (const ttl of [undefined, 3]) {
  const what = ttl === undefined ? "" : " to a shorter lease";
  test(`renewal continues after an extend()${what} that gets no reply`, async () => {
    const clock = new FakeClock();
    const on = withFault(
      memory({ clock }),
      "extend",
      (nth) => nth === 1 ? never() : undefined,
    );
    const lock = await acquireLock(on, "k", { ttl: 12, autoExtend: true });
    const extending = lock.extend(ttl).catch(() => {});
    await clock.advance(60_000);
    assert(lock.isAcquired());
    await lock.release();
    await extending;
  });
}

test("extend() succeeds between the renewals on a slow server", async () => {
  const clock = new FakeClock();
  const world = memory({ clock });
  const on = new Proxy(world, {
    get(target, name) {
      const value = Reflect.get(target, name);
      if (typeof value !== "function") return value;
      if (name !== "extend") return value.bind(target);
      return async (...args: unknown[]) => {
        await new Promise<void>((go) => clock.setTimer(go, 75));
        const reply = await value.apply(target, args);
        await new Promise<void>((go) => clock.setTimer(go, 75));
        return reply;
      };
    },
  });
  const lock = await acquireLock(on, "k", { ttl: 0.6, autoExtend: true });
  await clock.advance(1_000);
  for (let times = 0; times < 3; times++) {
    const extending = lock.extend();
    await clock.advance(500);
    await extending;
  }
  assert(lock.isAcquired());
  await lock.release();
});
