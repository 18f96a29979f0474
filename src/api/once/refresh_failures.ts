/**
 * Remembers which refreshes of `once()` have failed in this process, so that the next refresh of
 * such a key doesn't fail in the same way. If the function was at fault, the next refresh starts
 * only after a pause. If the process was frozen, the next caller waits for its refresh.
 */

import { clockOf } from "../../core/backend/backend.ts";
import type { StoredResult } from "../../core/backend/results.ts";
import { LockLostError } from "../../core/common/errors.ts";
import { isLateGrantError } from "../../core/common/retries.ts";
import type { HeldLock } from "../../core/hold/held_lock.ts";
import { currentMoment, type Moment } from "../../core/util/clock.ts";
import { memoizePerObject } from "../../core/util/per_object.ts";
import type { OnceRun } from "./run.ts";

/**
 * If a timer is later than this, we assume that the process was frozen. The value is low, because
 * a false alarm makes one caller wait, but after a missed freeze, no refresh may ever finish.
 */
const MIN_FREEZE_MS = 250;
/** The longest pause after a failed refresh. */
const MAX_PAUSE_MS = 10_000;
/** The most failed refreshes that we remember for one backend. */
const MAX_FAILURES = 10_000;

/** A refresh that has just failed. */
interface FailedRefresh {
  readonly error: unknown;
  /** The refresh's lock, or `undefined` if acquiring it has failed. */
  readonly heldLock: HeldLock | undefined;
  /** The result that the refresh should have replaced. */
  readonly stale: StoredResult;
  readonly startedAt: Moment;
}

/** What we remember about a failed refresh. */
interface Failure {
  readonly wasFrozen: boolean;
  /** When this process may refresh the key again, on the monotonic clock. */
  readonly retryAt: number;
}

/** Returns the failure of each key whose last refresh on a backend has failed. */
const failuresOf = memoizePerObject(() => new Map<string, Failure>());

/** Whether the last refresh of this key failed because the process was frozen. */
export function wasLastRefreshFrozen({ backend, key }: OnceRun): boolean {
  return failuresOf(backend).get(key)?.wasFrozen === true;
}

/** Whether the last refresh of this key failed so recently that the next one must not start yet. */
export function isRefreshPaused({ backend, key }: OnceRun): boolean {
  const failure = failuresOf(backend).get(key);
  return failure !== undefined && clockOf(backend).now() < failure.retryAt;
}

/** Starts the pause after a failed refresh, or notes that the process was frozen. */
export function rememberFailure(run: OnceRun, refresh: FailedRefresh): void {
  const { backend, key } = run;
  const wasFrozen = wasCausedByFreeze(refresh);
  // The pause protects the upstream, which we haven't called if we didn't get the lock.
  if (refresh.heldLock === undefined && !wasFrozen) return;
  const pauseMs = wasFrozen ? 0 : computePauseMs(run, refresh.stale);
  const failures = failuresOf(backend);
  if (failures.size >= MAX_FAILURES) failures.clear();
  failures.set(key, { wasFrozen, retryAt: clockOf(backend).now() + pauseMs });
}

/** Forgets the last failure of this key, because a new refresh has its lock. */
export function forgetFailure({ backend, key }: OnceRun): void {
  failuresOf(backend).delete(key);
}

/**
 * Returns how long this process waits after it has failed to refresh `stale`. That is never longer
 * than a fixed `keep`, the interval of a healthy upstream, and leaves time for another attempt
 * before the result expires.
 */
function computePauseMs(run: OnceRun, stale: StoredResult): number {
  return Math.min(MAX_PAUSE_MS, run.freshMs ?? Infinity, stale.keptMs / 2);
}

/**
 * Whether a refresh has failed because this process was frozen. A process that keeps running reads
 * its grant in time, renews its lease, and notices the end of that lease or of `maxHoldMs` on time.
 * So a function that hangs doesn't look like a freeze, and neither does a forced release.
 */
function wasCausedByFreeze(
  { error, heldLock, startedAt }: FailedRefresh,
): boolean {
  if (heldLock === undefined) return isLateGrantError(error);
  if (!(error instanceof LockLostError)) return false;
  const { backend, settings: { autoExtend, maxHoldMs } } = heldLock;
  if (autoExtend && heldLock.loss?.reason === "expired") return true;
  const { now, wall } = currentMoment(clockOf(backend));
  const lateMs = Math.max(now - heldLock.endsAt, heldLock.heldMs - maxHoldMs);
  // On some platforms, the monotonic clock stops during a freeze.
  const sleptMs = (wall - startedAt.wall) - (now - startedAt.now);
  return Math.max(lateMs, sleptMs) > MIN_FREEZE_MS;
}
