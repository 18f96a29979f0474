/** A server whose queue can be intercepted, for the tests of waiting. */
import { assertInstanceOf } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  type LockOptions,
  type QueueListener,
  type ServerQueue,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../../support/fake_clock.ts";

export const PATIENT = { ttl: 60, waitMs: 50_000 };

export const ignore = () => {};

export const TTL = 60;

/** The most that one lost message may cost. */
export const LOST_MS = 1_500;

/** A server of its own, of which a test may replace what it does. */
export function start() {
  const clock = new FakeClock();
  const on = memory({ clock });
  const queue = on.queue!;
  /** Waits for `k`, in an order that no hand-off inside the process changes. */
  const wait = (options: LockOptions = {}) => {
    const waiting = acquireLock(on, "k", {
      ttl: TTL,
      waitMs: 30_000,
      localTurns: 0,
      ...options,
      throwOnFail: true,
    });
    waiting.catch(() => {});
    return waiting;
  };
  return { clock, on, queue, wait };
}

/** The outcome of `waiting`, if there is one by now. */
export function outcomeOf<T>(
  waiting: Promise<T>,
): Promise<T | Error | undefined> {
  const outcome = waiting.catch((error: Error) => error);
  return Promise.race([outcome, settle().then(() => undefined)]);
}

/** The lock that `waiting` got without any more time going by. */
export async function held(
  waiting: Promise<DistributedLock>,
): Promise<DistributedLock> {
  const lock = await outcomeOf(waiting);
  assertInstanceOf(lock, DistributedLock, "it still waits");
  lock.assertHeld();
  return lock;
}

/** Replaces a method of `object` by one that `instead` makes of it. */
export function replace<T extends object, Name extends keyof T>(
  object: T,
  name: Name,
  instead: (method: T[Name]) => T[Name],
): () => void {
  const method = object[name];
  const bound = (method as (...args: unknown[]) => unknown).bind(object);
  object[name] = instead(bound as T[Name]);
  return () => void (object[name] = method);
}

/** Has the server lose notifications, and gives what its process is told by. */
export function intercept(
  queue: ServerQueue,
  isLost: (deliver: () => void) => boolean,
): () => QueueListener {
  let listener: QueueListener | undefined;
  replace(queue, "subscribe", (subscribe) => (real) => {
    listener = real;
    return subscribe({
      onNotified: (notification) => {
        const deliver = () => real.onNotified(notification);
        if (!isLost(deliver)) deliver();
      },
      onForceReleased: (owner) => real.onForceReleased(owner),
      onResync: (owner) => real.onResync(owner),
      onDisconnected: (reason) => real.onDisconnected(reason),
      onClosed: () => real.onClosed(),
    });
  });
  return () => listener!;
}
