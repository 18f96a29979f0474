/**
 * Remembers which refreshes of `once()` have failed in this process, so that the next refresh of
 * such a key doesn't fail in the same way. If the function was at fault, the next refresh starts
 * only after a pause. If the process was frozen, the next caller waits for its refresh.
 */

import { clockOf } from "../../core/backend/backend.ts";
import { LockLostError } from "../../core/common/errors.ts";
import { isLateGrantError } from "../../core/common/retries.ts";
import type { HeldLock } from "../../core/hold/held_lock.ts";
import { memoizePerObject } from "../../core/util/per_object.ts";
import type { OnceRun } from "./run.ts";

/**
 * If the process was frozen for more than this share of a refresh, we blame the freezes. The value
 * is low, because a false alarm makes one caller wait, but if we miss the freezes, no refresh may
 * ever finish.
 */
const MAX_HARMLESS_FROZEN_SHARE = 0.25;
/** The longest pause after a failed refresh. */
const MAX_PAUSE_MS = 10_000;
/** The most failed refreshes that we remember for one backend. */
const MAX_FAILURES = 10_000;

/** A refresh that has just failed. */
interface FailedRefresh {
  readonly error: unknown;
  /** The refresh's lock, or `undefined` if acquiring it has failed. */
  readonly heldLock: HeldLock | undefined;
  /** When the stale result expires, on the monotonic clock. */
  readonly expiresAt: number;
  /** The share of the refresh's time that the process was frozen, from 0 to 1. */
  readonly frozenShare: number;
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
  const now = clockOf(backend).now();
  const pauseMs = wasFrozen ? 0 : computePauseMs(run, refresh.expiresAt - now);
  const failures = failuresOf(backend);
  if (failures.size >= MAX_FAILURES) failures.clear();
  failures.set(key, { wasFrozen, retryAt: now + pauseMs });
}

/** Forgets the last failure of this key, because a new refresh has its lock. */
export function forgetFailure({ backend, key }: OnceRun): void {
  failuresOf(backend).delete(key);
}

/**
 * Returns how long this process waits after a failed refresh. That is never longer than a fixed
 * `keep`, the interval of a healthy upstream, and leaves time for another attempt before the stale
 * result expires in `leftMs`.
 */
function computePauseMs(run: OnceRun, leftMs: number): number {
  return Math.min(MAX_PAUSE_MS, run.freshMs ?? Infinity, leftMs / 2);
}

/**
 * Whether a refresh has failed because this process was frozen. A process that keeps running reads
 * its grant in time, and renews its lease. So a function that hangs doesn't look like a freeze, and
 * neither does a forced release.
 */
function wasCausedByFreeze(
  { error, heldLock, frozenShare }: FailedRefresh,
): boolean {
  if (heldLock === undefined) return isLateGrantError(error);
  if (!(error instanceof LockLostError)) return false;
  const hasMissedRenewals = heldLock.settings.autoExtend &&
    heldLock.loss?.reason === "expired";
  return hasMissedRenewals || frozenShare > MAX_HARMLESS_FROZEN_SHARE;
}
