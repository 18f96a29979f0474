/** Computes when a held lock is renewed, and for how long. */

import type { Moment } from "../util/clock.ts";
import { type Lease, leaseStatus, type Margin, validMs } from "./lease.ts";

/** On what terms a lock is held. */
export interface HoldTerms extends Margin {
  /** Whether to renew it in the background. */
  readonly autoExtend: boolean;
  /** The longest time between two renewals, if that is less than a third of the lease. */
  readonly renewEveryMs?: number | undefined;
  /** After how many milliseconds it ends, however often it was renewed. */
  readonly maxHoldMs: number;
}

/** The next renewal of a lock, and what it depends on. */
export interface RenewalPlan {
  /** The lease that counts. */
  lease: Lease;
  /** How long a renewal makes it at least, in milliseconds. */
  readonly ttlMs: number;
  terms: HoldTerms;
  /** When the hold began, by the monotonic clock. */
  since: number;
  /** Whether the first lease was shorter than `ttlMs`, and is to be renewed. */
  isPartial: boolean;
  /** When to renew it, by the monotonic clock. */
  renewAt: number;
}

/** When the lease is over, by the monotonic clock. */
export function endOf({ lease, terms }: RenewalPlan): number {
  return lease.asked.now + validMs(lease.ms, terms);
}

/** By this, retries and time limits grow with the lease. */
export function retryUnitMs({ lease, ttlMs }: RenewalPlan): number {
  return Math.min(lease.ms, ttlMs) / 3;
}

/**
 * Plans the renewal of a lock whose lease or terms have changed. A lease that is longer than
 * `ttlMs` does not put it off: a failover may lose that extension, and leave the lease before.
 *
 * @param askedAt When the last extension was sent that the server has confirmed.
 */
export function planRenewal(
  lock: RenewalPlan,
  askedAt: number = lock.lease.asked.now,
): void {
  const { lease, ttlMs, terms, since } = lock;
  const ms = Math.min(lease.ms, ttlMs);
  const isWanted = (terms.autoExtend || lock.isPartial) &&
    askedAt + validMs(ms, terms) < since + terms.maxHoldMs &&
    // A renewal would give an expiry to a key that has none.
    lease.ms < Number.MAX_SAFE_INTEGER;
  const periodMs = Math.min(ms / 3, terms.renewEveryMs ?? Infinity);
  lock.renewAt = isWanted ? askedAt + periodMs : Infinity;
}

/** Puts off the next renewal of a long lease, as unanswered ones would fill a pool. */
export function backOff(lock: RenewalPlan, { now }: Moment): void {
  const overdueMs = now - lock.lease.asked.now - lock.ttlMs;
  const pauseMs = Math.min(overdueMs, (endOf(lock) - now - lock.ttlMs) / 2);
  if (pauseMs > 0) lock.renewAt = Math.max(lock.renewAt, now + pauseMs);
}

/**
 * The lease that a renewal asks for. No less than what the holder counts on: after a failover,
 * the server may have missed a long extension.
 */
export function renewalMs(
  { lease, ttlMs, terms }: RenewalPlan,
  at: Moment,
): number {
  const isLonger = leaseStatus(lease, at, terms).leftMs > validMs(ttlMs, terms);
  return isLonger ? Math.ceil(lease.asked.now + lease.ms - at.now) : ttlMs;
}
