/** Implements the option `replicas`: waits until enough replicas confirm that they have a lock. */

import { clockOf } from "../backend/backend.ts";
import { abortReasonOf, rejectOnAbort, type Signal } from "../util/aborts.ts";
import { pause, runOrTimeOut } from "../util/clock.ts";
import type { NonEmpty } from "../util/non_empty.ts";
import { LockBackendError, LockReplicationError } from "../common/errors.ts";
import { isPermanentError, tagError } from "../common/retries.ts";
import type { HeldLock } from "../hold/held_lock.ts";
import { askReplicasToConfirm } from "./replica_queries.ts";

/** The first and the longest pause between two requests for confirmation. */
const FIRST_PAUSE_MS = 10;
const LONGEST_PAUSE_MS = 100;
/** How long the first request waits for the replicas. The time doubles with each request. */
const FIRST_REPLICA_WAIT_MS = 20;
/**
 * The longest time that one request waits for the replicas. It is short because the request blocks
 * the connection in the meantime.
 */
const LONGEST_REPLICA_WAIT_MS = 320;
/**
 * The replicas get this long to confirm a lock, even if the call has no `waitMs`. If a third of the
 * lease is shorter, that is their time limit instead.
 */
const MIN_CONFIRMATION_MS = 1_000;
/**
 * If we are already this far past the deadline for the replicas' confirmation when we next check
 * the clock, we assume that the process was blocked.
 */
const BLOCKED_IF_LATE_MS = 20;

/**
 * Resolves once `replicas` replicas have confirmed the locks. `remainingWaitMs` is what is left of
 * the call's `waitMs`. If the process is blocked past the deadline, the replicas get one short
 * extra period.
 *
 * @throws {LockReplicationError} As a rejection: too few replicas confirmed by the deadline, which
 * is at most a third of the lease away.
 * @throws {LockBackendError} As a rejection: the server failed, or one of the locks is gone.
 * @throws {LockLostError} As a rejection: the confirmation took longer than `maxHoldMs`.
 * @throws The signal's reason, as a rejection.
 */
export async function waitForReplicaConfirmation(
  heldLocks: NonEmpty<HeldLock>,
  replicas: number,
  remainingWaitMs: number,
  signal: Signal | undefined,
): Promise<void> {
  const [{ backend, registry, claim: { key, ttlMs } }] = heldLocks;
  const claims = heldLocks.map(({ claim, fencingToken }) => ({
    ...claim,
    fencingToken,
  }));
  const clock = clockOf(backend);
  const limitMs = Math.min(
    Math.max(MIN_CONFIRMATION_MS, remainingWaitMs),
    ttlMs / 3,
  );
  let deadline = clock.now() + limitMs;
  const isCallerWaiting = () => clock.now() < deadline && !signal?.aborted;
  const acquireError = (why: string, cause?: unknown) =>
    new LockBackendError(key, `Cannot acquire "${key}": ${why}`, cause);
  let mostConfirmed: number | undefined;
  let cause: unknown;
  let pauseMs = FIRST_PAUSE_MS;
  let wasBlocked = false;
  for (
    let replicaWaitMs = FIRST_REPLICA_WAIT_MS;
    clock.now() < deadline;
    replicaWaitMs *= 2
  ) {
    const leftMs = deadline - clock.now();
    const ms = Math.min(replicaWaitMs, LONGEST_REPLICA_WAIT_MS, leftMs);
    const query = { claims, replicas, ms, isCallerWaiting };
    const querying = runOrTimeOut(
      clock,
      leftMs,
      () => askReplicasToConfirm(backend, query),
    );
    const outcome = await rejectOnAbort(signal, querying)
      .catch((error: unknown) => error);
    if (signal?.aborted) throw abortReasonOf(signal);
    registry.assertNotShuttingDown(key);
    if (backend.isClosed?.()) throw acquireError("the client is closed");
    // If the process was blocked, a lock may have expired since the server replied.
    const loss = heldLocks.find(({ loss }) => loss !== undefined)?.loss;
    if (loss?.reason === "max-hold") throw loss;
    if (loss !== undefined || typeof outcome === "string") {
      const why = "the server lost it before the replicas confirmed it";
      throw tagError(acquireError(why, loss), { kind: "retryable" });
    }
    if (typeof outcome === "number") {
      if (outcome >= replicas) return;
      mostConfirmed = Math.max(mostConfirmed ?? 0, outcome);
      cause = undefined;
    } else {
      if (isPermanentError(outcome)) throw outcome;
      // Remember the error, to report it as the cause. Anything but a `LockBackendError` just means
      // that we reached our own deadline. That is no failure of the server, so ignore it if the
      // server has replied to an earlier request.
      if (outcome instanceof LockBackendError || mostConfirmed === undefined) {
        cause = outcome;
      }
    }
    await pause(clock, Math.min(pauseMs, deadline - clock.now()), signal);
    pauseMs = Math.min(pauseMs * 2, LONGEST_PAUSE_MS);
    // If the process was blocked past the deadline, our request may have been sent too late or not
    // at all. So give the replicas a little more time, but only once.
    if (!wasBlocked && clock.now() > deadline + BLOCKED_IF_LATE_MS) {
      wasBlocked = true;
      deadline = clock.now() + Math.min(LONGEST_REPLICA_WAIT_MS, limitMs);
    }
  }
  const ms = Math.round(limitMs);
  throw new LockReplicationError(key, replicas, mostConfirmed ?? 0, ms, cause);
}
