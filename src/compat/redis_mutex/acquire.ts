/** Chooses between an ordinary wait, and one that also counts the round trips of the retries. */

import type { LockTarget } from "../../connect.ts";
import type { LockOptions } from "../../core/common/options.ts";
import type { DistributedLock } from "../../distributed_lock.ts";
import { acquireLock, runWith, withLock } from "../../lock.ts";
import { acquireWithRetries, isNearby, type Retries } from "../retries.ts";

/** The options of a call that throws if the lock is taken. */
export type CallOptions = LockOptions & { throwOnFail?: true };

/** Works like `acquireLock()`, but waits longer for a distant server. */
export function acquire(
  on: LockTarget,
  keys: readonly string[],
  options: CallOptions,
  retries: Retries,
): Promise<DistributedLock> {
  return mayBeDistant(on, keys, retries)
    ? acquireWithRetries(on, keys, options, retries).then((lock) => lock!)
    : acquireLock(on, keys, options);
}

/** Works like `withLock()`, but waits longer for a distant server. */
export function runLocked<T>(
  on: LockTarget,
  keys: readonly string[],
  fn: (lock: DistributedLock) => T | Promise<T>,
  options: CallOptions,
  retries: Retries,
): Promise<T> {
  return mayBeDistant(on, keys, retries)
    ? acquireWithRetries(on, keys, { ...options, autoExtend: true }, retries)
      .then((lock) => runWith(lock!, fn))
    : withLock(on, keys, fn, options);
}

/** Timing the server costs each waiter an attempt, so it is done only where it can matter. */
function mayBeDistant(
  on: LockTarget,
  [key]: readonly string[],
  { roundTrips }: Retries,
): boolean {
  return roundTrips > 0 && !isNearby(on, key);
}
