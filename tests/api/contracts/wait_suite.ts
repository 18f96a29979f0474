/** Runs test cases in which two clients wait for a lock, on any backend. */
import { assert } from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  inspectLock,
  type LockEvent,
  type LockOptions,
  type LockTarget,
} from "@dreamer/utils/lock";
import { untilNotifiable } from "../../support/notifiable.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

/** One of two clients, which the queue treats as separate processes. */
export interface Side {
  readonly on: LockTarget;
  /** Options that distinguish this side from the other if both share one backend. */
  readonly options?: LockOptions;
}

/** The two clients that the suite runs on, and the means to control them. */
export interface WaitWorld {
  readonly here: Side;
  readonly there: Side;
  /** The same client as `here`, but with an observer that records its events. */
  readonly observed: Side & { readonly events: readonly LockEvent[] };
  /** Lets `ms` milliseconds pass, and runs the timers that become due. */
  pass(ms: number): Promise<void>;
  /** Whether only the test moves the clock. On a real clock, a busy machine can be late. */
  readonly hasFakeClock?: boolean;
  /** Blocks the event loop for `ms` milliseconds. */
  stall(ms: number): void;
  /** Returns the result of `waiting`, and advances a fake clock until there is one. */
  served<T>(waiting: Promise<T>): Promise<T>;
  /** Resolves once the queue of `key` has `count` entries. */
  untilQueued(key: string, count: number): Promise<void>;
  /** Counts the keys that are left for `key`. A fencing counter that expires doesn't count. */
  keysLeft(key: string): Promise<number>;
}

/** Whether waiters are notified, poll for their turn, or have no queue at all. */
export type Way = "notified" | "polling" | "no queue";

/** Shorter than the lease of a grant that no waiter claims. */
const SOON_MS = 1_800;
export const TTL = 60;
/** Waits for less than a lease, so that a missed release fails the test. */
export const PATIENT = { ttl: TTL, waitMs: 40_000 } as const;
const STAYS_SUBSCRIBED = "a subscription outlives its last waiter by a second";

type Context = WaitWorld & {
  key: string;
  /** Acquires the key, and waits for it with the `PATIENT` options. */
  wait(side: Side, options?: LockOptions): Promise<DistributedLock>;
  /** Acquires the key on the side `here`, without waiting. */
  hold(options?: LockOptions): Promise<DistributedLock>;
};

/** Registers cases, and describes the backend to them. */
export interface WaitSuite {
  way: Way;
  hasQueue: boolean;
  /** Registers a case. It gets its own key, and must leave nothing behind. */
  test(title: string, fn: (it: Context) => Promise<void>): void;
  /** Lets time pass until `condition` returns true. */
  soon(
    world: Pick<WaitWorld, "pass">,
    what: string,
    condition: () => Promise<boolean>,
  ): Promise<void>;
}

let serial = 0;

/**
 * Creates a suite that calls `open` once for each test.
 *
 * @param isTimed Whether `soon()` fails before an unclaimed grant could expire.
 */
export function waitSuite(
  name: string,
  way: Way,
  open: () => Promise<WaitWorld & AsyncDisposable>,
  { isTimed = true } = {},
): WaitSuite {
  function register(title: string, fn: (it: Context) => Promise<void>): void {
    test(`${name}: ${title}`, async () => {
      await using world = await open();
      const key = `wait:${name}:${++serial}`;
      const wait = (side: Side, options: LockOptions = {}) =>
        acquireLock(side.on, key, {
          ...PATIENT,
          ...side.options,
          ...options,
          throwOnFail: true,
        });
      const hold = (options: LockOptions = {}) =>
        acquireLock(world.here.on, key, {
          ttl: TTL,
          ...options,
          throwOnFail: true,
        });
      const untilQueued = withSubscriptions(world, way);
      await fn({ ...world, untilQueued, key, wait, hold });
      await soon(
        world,
        "no key is left",
        async () => await world.keysLeft(key) === 0,
      );
    }, { allowTimers: STAYS_SUBSCRIBED });
  }

  async function soon(
    { pass }: Pick<WaitWorld, "pass">,
    what: string,
    condition: () => Promise<boolean>,
  ): Promise<void> {
    if (!isTimed) return await until(what, condition);
    for (let spentMs = 0; !await condition(); spentMs += 2) {
      if (spentMs > SOON_MS) {
        throw new Error(
          `Timed out after ${SOON_MS} ms while waiting until ${what}`,
        );
      }
      await pass(2);
    }
  }

  return { way, hasQueue: way !== "no queue", test: register, soon };
}

/**
 * Returns an `untilQueued()` that also waits until the waiters can be notified, if that is their
 * `way`.
 */
export function withSubscriptions(
  { here, untilQueued }: WaitWorld,
  way: Way,
): WaitWorld["untilQueued"] {
  // `memory()` can notify a waiter from the start.
  if (way !== "notified" || Object(here.on).isLocal) return untilQueued;
  return async (key, count) => {
    await untilQueued(key, count);
    await untilNotifiable(here, key, count);
  };
}

/** Checks on the backend, rather than on a handle, that the key has no holder. */
export const isFree = async ({ here, key }: Context) =>
  !(await inspectLock(here.on, key)).held;

/** Returns a callback that appends `who` to `served` and releases the lock. */
export function recordAndRelease(served: string[], who: string) {
  return async (lock: DistributedLock) => {
    served.push(who);
    assert(await lock.release(), `${who} was not the holder`);
  };
}
