/** Decides when a command must be stopped so that it exits before its lease expires. */
import type {
  DistributedLock,
  LockLostError,
  LossReason,
} from "@dreamer/utils/lock";

import { UNCERTAIN_POLL_MS } from "../child/suspension.ts";

/** How long before the lease expires SIGKILL is sent at the latest, because it may be delayed. */
export const KILL_MARGIN_MS = 500;
/** If a timer fires more than this late, the process was probably suspended. */
const SUSPENSION_THRESHOLD_MS = 100;
/** How long to wait for the reply to a renewal after a suspension. */
const RENEWAL_WAIT_MS = 500;
/** How often to compare the clocks, which is the only way to notice that the machine has slept. */
const POLL_MS = 250;

/** By how much the wall clock is ahead of the monotonic one. */
const wallClockOffsetMs = () => Date.now() - performance.now();
/** This is measured at startup, because a sleep before the first check also shortens the lease. */
const OFFSET_AT_START_MS = wallClockOffsetMs();

/**
 * Calls `onLost` once, either when the lock is lost or when only `neededMs` of its lease are left.
 * Returns a function that stops watching.
 */
export function watchLease(
  lock: DistributedLock,
  neededMs: number,
  onLost: (reason: LossReason) => void,
): () => void {
  let timer: ReturnType<typeof setTimeout>;
  let hasStopped = false;
  // The first check counts as late, because lock-cli may have been suspended before it.
  let pollDueAt = -Infinity;
  let previousOffsetMs = OFFSET_AT_START_MS;
  // This is set if the renewal after a sleep fails, because the network may come back later.
  let shouldRetryRenewal = false;
  const schedulePoll = (ms: number) => {
    previousOffsetMs = wallClockOffsetMs();
    pollDueAt = performance.now() + ms;
    timer = setTimeout(pollLease, ms);
  };
  const stopWatching = () => {
    hasStopped = true;
    clearTimeout(timer);
    lock.signal.removeEventListener("abort", pollLease);
  };
  const pollLease = () => {
    if (hasStopped) return;
    clearTimeout(timer);
    // Reading it may abort the signal, which calls this function again.
    const leftMs = lock.remainingMs;
    if (hasStopped) return;
    if (lock.signal.aborted) {
      const { reason } = lock.signal.reason as LockLostError;
      stopWatching();
      return onLost(reason);
    }
    // The lock is uncertain, and the library is checking with the server.
    if (leftMs === 0) return schedulePoll(UNCERTAIN_POLL_MS);
    // If the machine sleeps or its clock is set, the lease shrinks, but the library's next renewal
    // doesn't come any sooner.
    const hasSlept =
      wallClockOffsetMs() - previousOffsetMs > SUSPENSION_THRESHOLD_MS;
    if (hasSlept || shouldRetryRenewal) {
      shouldRetryRenewal = false;
      lock.extend().catch(() => shouldRetryRenewal = true);
    }
    // That renewal gets time to finish, however little of the lease is left.
    if (hasSlept) return schedulePoll(Math.min(RENEWAL_WAIT_MS, leftMs / 2));
    if (leftMs > neededMs) {
      return schedulePoll(Math.min(leftMs - neededMs, POLL_MS));
    }
    // If this timer is late, the renewal's timer is late too, so we wait for the renewal.
    const isLate = performance.now() - pollDueAt > SUSPENSION_THRESHOLD_MS;
    if (isLate && leftMs > RENEWAL_WAIT_MS + KILL_MARGIN_MS) {
      return schedulePoll(RENEWAL_WAIT_MS);
    }
    stopWatching();
    onLost("unreachable");
  };
  lock.signal.addEventListener("abort", pollLease);
  pollLease();
  return stopWatching;
}
