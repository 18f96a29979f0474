/**
 * Decides when the command must be terminated, so that it exits before the lock's lease expires.
 */
import type {
  DistributedLock,
  LockLostError,
  LossReason,
} from "@dreamer/utils/lock";

import { UNCERTAIN_POLL_MS } from "../child/suspension.ts";

/**
 * If the lock can't be renewed, we send the command SIGKILL this long before the lease expires, in
 * case the signal is delayed. `stopCommandOnLoss()` limits this margin to a tenth of `--ttl`.
 */
export const KILL_MARGIN_MS = 500;
/** If a timer fires more than this late, the process was probably suspended. */
const SUSPENSION_THRESHOLD_MS = 100;
/** How long to wait for the reply to a renewal after a suspension. */
const RENEWAL_WAIT_MS = 500;
/**
 * How often to compare the wall clock with the monotonic clock. That is the only way to notice that
 * the machine has slept.
 */
const POLL_MS = 250;

/**
 * Returns how far the wall clock is ahead of the monotonic clock, which stops while the machine
 * sleeps.
 */
const wallClockOffsetMs = () => Date.now() - performance.now();
/**
 * The clocks' offset when lock-cli started. The first poll compares against it, because the machine
 * may have slept, and used up part of the lease, before `watchAndRenewAfterSleep()` was called.
 */
const OFFSET_AT_START_MS = wallClockOffsetMs();

/**
 * Calls `onLost` once, either when the lock is lost or when only `neededMs` of its lease are left.
 * Until then, it also extends the lock whenever the machine has slept. Returns a function that
 * stops watching.
 */
export function watchAndRenewAfterSleep(
  lock: DistributedLock,
  neededMs: number,
  onLost: (reason: LossReason) => void,
): () => void {
  let timer: ReturnType<typeof setTimeout>;
  let hasStopped = false;
  // lock-cli may have been suspended before the first poll, so this value makes that poll count as
  // late. A late poll gives an overdue renewal time to finish before it calls `onLost`.
  let pollDueAt = -Infinity;
  let previousOffsetMs = OFFSET_AT_START_MS;
  // Set if the renewal after a sleep has failed. We retry, because the network may still be down
  // just after the machine wakes up.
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
    // Reading `remainingMs` may abort the lock's signal, whose listener calls `pollLease()` again.
    // That nested call may already have stopped the watch.
    const leftMs = lock.remainingMs;
    if (hasStopped) return;
    if (lock.signal.aborted) {
      const { reason } = lock.signal.reason as LockLostError;
      stopWatching();
      return onLost(reason);
    }
    // With no time left but no abort, the lease may have expired, and the library is asking the
    // server whether we still hold the lock. Poll until the server has replied.
    if (leftMs === 0) return schedulePoll(UNCERTAIN_POLL_MS);
    // If the machine sleeps or its clock is set forward, less of the lease is left, but the library
    // doesn't renew it any sooner. So we renew it ourselves.
    const hasSlept =
      wallClockOffsetMs() - previousOffsetMs > SUSPENSION_THRESHOLD_MS;
    if (hasSlept || shouldRetryRenewal) {
      shouldRetryRenewal = false;
      lock.extend().catch(() => shouldRetryRenewal = true);
    }
    // After the machine has slept, wait for the extension that we just sent before we call
    // `onLost`, even if less than `neededMs` is left.
    if (hasSlept) return schedulePoll(Math.min(RENEWAL_WAIT_MS, leftMs / 2));
    if (leftMs > neededMs) {
      return schedulePoll(Math.min(leftMs - neededMs, POLL_MS));
    }
    // The lease is nearly over. If our timer fired late, the process was suspended and the
    // library's renewal is late too, so we wait for that renewal if there is enough time.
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
