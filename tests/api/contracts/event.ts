/**
 * The contract of `onEvent` on any backend: an observer receives each transition once and in
 * order, and no event reveals the lock's owner.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertRejects,
  assertStrictEquals,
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
import { test } from "../../support/test.ts";

/** The backend that the suite runs on, and the means to control it. */
export interface World extends AsyncDisposable {
  /** The backend under test, which sends its events to the `onEvent` that `open` was given. */
  on: Backend;
  /** Lets `ms` milliseconds pass, and runs the timers that become due. */
  pass(ms: number): Promise<void>;
  /** Starts or ends an outage, during which every command fails immediately. */
  fail(isDown: boolean): void | Promise<void>;
}

type EventOf<Type extends LockEvent["type"]> = Extract<
  LockEvent,
  { type: Type }
>;

/** Records the events of one test. */
class Observer {
  readonly events: LockEvent[] = [];

  /** The types of all events, in order. */
  get types(): string[] {
    return this.events.map((event) => event.type);
  }

  /** Counts the events of this type. */
  count(type: LockEvent["type"]): number {
    return this.types.filter((each) => each === type).length;
  }

  /** Returns the event of this type, and asserts that there is exactly one. */
  only<Type extends LockEvent["type"]>(type: Type): EventOf<Type> {
    const all = this.events.filter((event) => event.type === type);
    assertEquals(all.length, 1, `expected one ${type} in ${this.types}`);
    return all[0] as EventOf<Type>;
  }
}

/**
 * Registers all cases. Each test calls `open` once.
 *
 * @param hasFakeClock Whether `pass()` is exact. Expiry and renewal are tested only then, because
 * a busy machine can be late on the real clock.
 */
export function eventContract(
  name: string,
  open: (onEvent: (event: LockEvent) => void) => Promise<World>,
  { hasFakeClock = false } = {},
): void {
  type Case = (
    it: World & { key: string; label: string; observer: Observer },
  ) => Promise<void>;
  let serial = 0;

  /** Registers a case, which gets its own key and label. */
  function testCase(title: string, fn: Case): void {
    test(`${name}: ${title}`, () => run(fn));
  }

  /** Registers a case that needs the fake clock, because leases expire or are renewed. */
  function testOnFakeClock(title: string, fn: Case): void {
    if (hasFakeClock) testCase(title, fn);
  }

  async function run(fn: Case): Promise<void> {
    const observer = new Observer();
    await using world = await open((event) => void observer.events.push(event));
    const { on, pass, fail } = world;
    const owners = recordOwners(on);
    const key = `events:${name}:${++serial}`;
    const label = `web-${serial}`;
    const dispose = () => Promise.resolve();
    const own = { key, label, observer, [Symbol.asyncDispose]: dispose };
    const startedAt = clockOf(on);
    await fn({ on, pass, fail, ...own });
    const tookMs = clockOf(on) - startedAt;

    for (const event of observer.events) {
      assertEquals(event.key, key);
      assertEquals(event.label, label);
      for (const [what, ms] of Object.entries(event)) {
        if (!what.endsWith("Ms") || ms === undefined) continue;
        const isSane = typeof ms === "number" && ms >= 0 &&
          ms <= (what === "ttlMs" || what === "retryAfterMs" ? 60e3 : tookMs);
        assert(isSane, `${event.type}: ${what} is ${ms}, of ${tookMs}`);
      }
      const text = textOf(event);
      assert(owners.size > 0);
      for (const owner of owners) {
        // Only the random part of an owner is secret. The rest is the label.
        assertFalse(text.includes(owner.slice(0, 32)), `an owner in ${text}`);
      }
    }
  }

  testCase(
    "`acquired` and `released` are each emitted once",
    async ({ on, key, label, observer, pass }) => {
      const lock = await acquireLock(on, key, { ttl: 60, label });
      assertEquals(observer.types, ["acquired"]);
      assertEquals(observer.only("acquired").fencingToken, undefined);
      await pass(30);
      assertEquals(await lock.release(), true);
      assertEquals(await lock.release(), false);
      assertEquals(observer.types, ["acquired", "released"]);
      const { heldMs } = observer.only("released");
      assert(heldMs >= 29, `held for ${heldMs} ms`);
    },
  );

  testCase(
    "`acquired` has the fencing token",
    async ({ on, key, label, observer }) => {
      const lock = await acquireLock(on, key, { label, fencing: true });
      assertEquals(observer.only("acquired").fencingToken, lock.fencingToken);
      assert(lock.fencingToken! > 0);
      await lock.release();
    },
  );

  for (const throwOnFail of [true, false]) {
    const as = throwOnFail ? "an error" : "null";
    testCase(
      `a refusal emits \`refused\` when the caller gets ${as}`,
      async ({ on, key, label, observer }) => {
        const lock = await acquireLock(on, key, { ttl: 30, label });
        const options = { throwOnFail, label };
        await acquireLock(on, key, options).catch(() => {});
        assertEquals(observer.types, ["acquired", "refused"]);
        await withLock(on, key, () => {}, options).catch(() => {});
        assertEquals(observer.types, ["acquired", "refused", "refused"]);
        for (const { type, ...rest } of observer.events) {
          if (type !== "refused" || !("retryAfterMs" in rest)) continue;
          const { retryAfterMs = 1 } = rest;
          assert(retryAfterMs > 0 && retryAfterMs <= 30_000);
        }
        await lock.release();
      },
    );
  }

  testCase(
    "withLock() emits `acquired` before fn and `released` after it",
    async ({ on, key, label, observer }) => {
      await withLock(on, key, () => {
        assertEquals(observer.types, ["acquired"]);
      }, { label });
      assertEquals(observer.types, ["acquired", "released"]);
      const bad = new Error("fn failed");
      await withLock(on, key, () => Promise.reject(bad), { label })
        .catch((error) => assertStrictEquals(error, bad));
      assertEquals(observer.types.slice(2), ["acquired", "released"]);
      // If fn releases the lock itself, withLock() must not emit a second `released`.
      await withLock(on, key, (lock) => lock.release(), { label });
      assertEquals(observer.types.slice(4), ["acquired", "released"]);
    },
  );

  testCase(
    "`await using` emits `released` at the end of the block",
    async ({ on, key, label, observer }) => {
      {
        await using _ = await acquireLock(on, key, { label });
        assertEquals(observer.types, ["acquired"]);
      }
      assertEquals(observer.types, ["acquired", "released"]);
    },
  );

  testCase(
    "`released` comes before the next holder's `acquired`",
    async ({ on, key, label, observer }) => {
      const options = { label, throwOnFail: false };
      for (let turn = 0; turn < 20; turn++) {
        const lock = await acquireLock(on, key, { label });
        const [, next] = await Promise.all([
          lock.release(),
          acquireLock(on, key, options),
        ]);
        await next?.release();
        const types = observer.types.filter((type) => type !== "refused");
        assertEquals(
          types,
          types.map((_, i) => i % 2 === 0 ? "acquired" : "released"),
        );
      }
    },
  );

  testCase(
    "extend() emits `extended`",
    async ({ on, key, label, observer }) => {
      const lock = await acquireLock(on, key, { ttl: 30, label });
      await lock.extend(40);
      assertEquals(observer.only("extended").ttlMs, 40_000);
      await lock.extend();
      assertEquals(observer.types, ["acquired", "extended", "extended"]);
      await lock.release();
    },
  );

  testOnFakeClock(
    "each renewal emits `extended`",
    async ({ on, key, label, observer, pass }) => {
      // A renewal is due after each third of the ttl, so the fourth comes after the first lease.
      const isRenewed = () => observer.count("extended") >= 4;
      const options = { ttl: 1, label };
      await withLock(on, key, () => until(pass, isRenewed), options);
      const { types } = observer;
      assertEquals([types.shift(), types.pop()], ["acquired", "released"]);
      assertEquals(observer.count("extended"), types.length);
    },
  );

  for (const isPolled of [false, true]) {
    const how = isPolled ? "if the handle is polled" : "if the handle is idle";
    testOnFakeClock(
      `an expiry is emitted on time, ${how}`,
      async ({ on, key, label, observer, pass }) => {
        const lock = await acquireLock(on, key, { ttl: 0.4, label });
        const signal = isPolled ? lock.signal : undefined;
        const readStatus = () => [
          lock.remainingMs,
          lock.isAcquired(),
          signal?.aborted,
        ];
        // The expiry is due after 394 ms, before this loop's last timer. A busy machine delays
        // both timers, but still runs them in order.
        for (let past = 0; past < 425; past += 25) {
          await pass(25);
          if (isPolled) readStatus();
        }
        assertEquals(observer.types, ["acquired", "lost"]);
        const { reason, error, heldMs } = observer.only("lost");
        assertEquals(reason, "expired");
        assert(heldMs >= 393, `lost after ${heldMs} ms`);
        readStatus();
        assertStrictEquals(lock.signal.reason, error);
        await assertRejects(() => lock.extend(), LockLostError);
        assertEquals(await lock.release(), false);
        assertEquals(observer.types, ["acquired", "lost"], "emitted twice");
      },
    );
  }

  for (const [how, reason] of [["take", "taken"], ["delete", "deleted"]]) {
    const interfere = async (on: Backend, { key, owner }: DistributedLock) => {
      assertEquals(await on.release({ key, owner }), "done");
      if (how === "delete") return;
      const claim = { key, owner: "somebody-else", ttlMs: 20_000 };
      assert((await on.tryAcquire(claim)).granted);
    };

    testCase(
      `extend() emits the loss of a ${reason} lock`,
      async ({ on, key, label, observer }) => {
        const lock = await acquireLock(on, key, { ttl: 60, label });
        await interfere(on, lock);
        const error = await assertRejects(() => lock.extend(), LockLostError);
        assertStrictEquals(observer.only("lost").error, error);
        assertEquals(observer.only("lost").reason, reason);
        assertEquals(await lock.release(), false);
        assertEquals(observer.types, ["acquired", "lost"]);
      },
    );

    testOnFakeClock(
      `a renewal emits the loss of a ${reason} lock`,
      async ({ on, key, label, observer, pass }) => {
        const options = { ttl: 0.9, label, autoExtend: true };
        const lock = await acquireLock(on, key, options);
        await interfere(on, lock);
        await until(pass, () => observer.count("lost") > 0);
        assertEquals(observer.types, ["acquired", "lost"]);
        assertEquals(observer.only("lost").reason, reason);
        // Wait until the next renewal would have been due.
        await pass(350);
        assertEquals(await lock.release(), false);
        assertEquals(observer.types, ["acquired", "lost"]);
      },
    );
  }

  testOnFakeClock(
    "maxHoldMs emits `lost`, despite renewals",
    async ({ on, key, label, observer, pass }) => {
      // maxHoldMs is longer than two leases, so the hold needs at least two renewals.
      const options = { ttl: 1, label, autoExtend: true, maxHoldMs: 2_050 };
      const lock = await acquireLock(on, key, options);
      await pass(2_100);
      const { reason, heldMs } = observer.only("lost");
      assertEquals(reason, "max-hold", `lost after ${heldMs} ms`);
      assert(heldMs >= 2_050, `lost after ${heldMs} ms`);
      assert(observer.count("extended") >= 2);
      assertEquals(observer.types.at(-1), "lost");
      // The last renewal outlasts maxHoldMs, so the key is still on the server.
      await on.release(lock);
      assertEquals(await lock.release(), false);
      assertEquals(observer.types.at(-1), "lost");
    },
  );

  testOnFakeClock(
    "failed renewals emit `extend-failed`, then `lost`",
    async ({ on, key, label, observer, pass, fail }) => {
      const lock = await acquireLock(on, key, {
        ttl: 0.9,
        label,
        autoExtend: true,
      });
      await fail(true);
      await pass(950);
      const { reason, error, heldMs } = observer.only("lost");
      assertEquals(reason, "unreachable");
      assertInstanceOf(error.cause, LockBackendError);
      assert(heldMs >= 885, `lost after ${heldMs} ms`);
      const { types } = observer;
      assertEquals([types.shift(), types.pop()], ["acquired", "lost"]);
      assert(types.length >= 3, `tried ${types.length} times`);
      assertEquals(observer.count("extend-failed"), types.length);
      await fail(false);
      await lock.release();
    },
  );

  testCase(
    "a failed extend() emits `extend-failed`, and the lock stays held",
    async ({ on, key, label, observer, fail }) => {
      const lock = await acquireLock(on, key, { ttl: 60, label });
      await fail(true);
      const error = await assertRejects(() => lock.extend(), LockBackendError);
      assertStrictEquals(observer.only("extend-failed").error, error);
      assert(lock.isAcquired());
      await fail(false);
      assertEquals(await lock.release(), true);
      assertEquals(observer.types, ["acquired", "extend-failed", "released"]);
    },
  );

  testCase(
    "a failed release() emits `release-failed`, and its retry `released`",
    async ({ on, key, label, observer, fail }) => {
      const lock = await acquireLock(on, key, { ttl: 60, label });
      await fail(true);
      const error = await assertRejects(() => lock.release(), LockBackendError);
      assertStrictEquals(observer.only("release-failed").error, error);
      await fail(false);
      assertEquals(await lock.release(), true);
      assertEquals(observer.types, ["acquired", "release-failed", "released"]);
    },
  );

  testCase(
    "withLock() emits `release-failed` once, and returns fn's result",
    async ({ on, key, label, observer, pass, fail }) => {
      // The lease outlasts the test's timeout, so that only a release can free the key.
      const options = { ttl: 120, label };
      const value = await withLock(on, key, async () => {
        await fail(true);
        return "done";
      }, options);
      assertEquals(value, "done");
      assertInstanceOf(observer.only("release-failed").error, LockBackendError);
      await fail(false);
      // The release is retried in the background, which emits no further events.
      const free = { key, owner: "somebody-else", ttlMs: 60_000 };
      while (!(await on.tryAcquire(free)).granted) await pass(10);
      await on.release(free);
      assertEquals(observer.types, ["acquired", "release-failed"]);
    },
  );

  testOnFakeClock(
    "no event follows a release",
    async ({ on, key, label, observer, pass }) => {
      const locks: DistributedLock[] = [];
      for (const autoExtend of [true, false]) {
        const lock = await acquireLock(on, key, {
          ttl: 0.4,
          label,
          autoExtend,
        });
        lock.signal;
        await lock.release();
        locks.push(lock);
      }
      const { length } = observer.events;
      await pass(500);
      for (const lock of locks) {
        assertEquals([lock.remainingMs, lock.signal.aborted], [0, false]);
        await assertRejects(() => lock.extend());
        assertEquals(await lock.release(), false);
      }
      assertEquals(observer.events.length, length);
    },
  );

  testOnFakeClock(
    "after a handover, only the resumed handle emits events",
    async ({ on, key, label, observer, pass }) => {
      const options = { ttl: 1, label, autoExtend: true };
      const lock = await acquireLock(on, key, options);
      const resumed = await DistributedLock.resume(
        on,
        JSON.stringify(lock.handOver()),
      );
      assertEquals(observer.types, ["acquired"]);
      // Four renewals take longer than the lease that was handed over.
      await until(pass, () => observer.count("extended") >= 4);
      const renewals = observer.count("extended");
      assertEquals(await lock.release(), false);
      assertEquals(await resumed.release(), true);
      assertEquals(observer.types.at(-1), "released");
      assertEquals(observer.events.length, renewals + 2);
    },
  );
}

/** Lets time pass until `condition` holds, and fails after 10 seconds. */
async function until(
  pass: (ms: number) => Promise<void>,
  condition: () => boolean,
): Promise<void> {
  for (let pastMs = 0; !condition(); pastMs += 10) {
    assert(
      pastMs < 10_000,
      `Timed out after ${pastMs} ms while waiting until ${condition}`,
    );
    await pass(10);
  }
}

/** Reads the clock that measures the durations in the events of `backend`. */
function clockOf(backend: Backend): number {
  return backend.clock?.now() ?? performance.now();
}

/** Returns a set that collects the owner of every later attempt on `backend`. */
function recordOwners(backend: Backend): Set<string> {
  const owners = new Set<string>();
  const { tryAcquire, tryAcquireFenced } = backend;
  backend.tryAcquire = (claim) => {
    owners.add(claim.owner);
    return tryAcquire.call(backend, claim);
  };
  backend.tryAcquireFenced = tryAcquireFenced && ((claim) => {
    owners.add(claim.owner);
    return tryAcquireFenced.call(backend, claim);
  });
  return owners;
}

/** Returns everything that a logger would print for an event, including errors and causes. */
function textOf(event: LockEvent): string {
  const replacer = (_: string, value: unknown) =>
    value instanceof Error
      ? { ...value, text: value.stack, cause: causeText(value.cause) }
      : value;
  return JSON.stringify(event, replacer);
}

/** Reduces a client's error to its stack, because we don't control its other properties. */
function causeText(cause: unknown): unknown {
  if (!(cause instanceof Error)) return cause;
  return { text: `${cause.stack}`, cause: causeText(cause.cause) };
}
