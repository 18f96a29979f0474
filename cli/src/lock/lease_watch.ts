/** Decides when a command must be stopped so that it exits before its lease expires. */
import type {
  DistributedLock,
  LockLostError,
  LossReason,
} from "@dreamer/utils/lock";

import { UNCERTAIN_MS } from "../child/suspension.ts";

/** How long before the end of the lease the last SIGKILL is sent, as it may be late. */
export const SPARE_MS = 500;
/** A timer that is later than this shows that this program was suspended. */
const LATE_MS = 100;
/** How long a renewal gets to be answered after that. */
const RENEWAL_MS = 500;
/** How often to look at the clocks: no timer tells that the machine has slept. */
const POLL_MS = 250;

/** By how much the wall clock is ahead of the monotonic one. */
const aheadMs = () => Date.now() - performance.now();
/** Also a sleep before the first look shortens the lease. */
const AHEAD_AT_START_MS = aheadMs();

/**
 * Calls `then` once: when the lock is lost, or `neededMs` before its lease ends without a
 * renewal. Returns a function that ends the watch.
 */
export function watchLease(
  lock: DistributedLock,
  neededMs: number,
  onLost: (reason: LossReason) => void,
): () => void {
  let timer: ReturnType<typeof setTimeout>;
  let isOver = false;
  // The first look counts as late: this program may have been suspended before it.
  let checkAt = -Infinity;
  let wasAheadMs = AHEAD_AT_START_MS;
  // The renewal after a sleep has failed: the network may come back later.
  let shouldRenew = false;
  const checkIn = (ms: number) => {
    wasAheadMs = aheadMs();
    checkAt = performance.now() + ms;
    timer = setTimeout(check, ms);
  };
  const end = () => {
    isOver = true;
    clearTimeout(timer);
    lock.signal.removeEventListener("abort", check);
  };
  const check = () => {
    if (isOver) return;
    clearTimeout(timer);
    // Reading it may abort the signal, which calls this function again.
    const leftMs = lock.remainingMs;
    if (isOver) return;
    if (lock.signal.aborted) {
      const { reason } = lock.signal.reason as LockLostError;
      end();
      return onLost(reason);
    }
    // The state is uncertain, and the server is being asked.
    if (leftMs === 0) return checkIn(UNCERTAIN_MS);
    // A sleep of the machine, or a set clock, shortens the lease, but hastens no renewal.
    const hasSlept = aheadMs() - wasAheadMs > LATE_MS;
    if (hasSlept || shouldRenew) {
      shouldRenew = false;
      lock.extend().catch(() => shouldRenew = true);
    }
    // However little is left, that renewal gets a part of it.
    if (hasSlept) return checkIn(Math.min(RENEWAL_MS, leftMs / 2));
    if (leftMs > neededMs) {
      return checkIn(Math.min(leftMs - neededMs, POLL_MS));
    }
    // If this timer is late, so is that of the renewal.
    const isLate = performance.now() - checkAt > LATE_MS;
    if (isLate && leftMs > RENEWAL_MS + SPARE_MS) return checkIn(RENEWAL_MS);
    end();
    onLost("unreachable");
  };
  lock.signal.addEventListener("abort", check);
  check();
  return end;
}
