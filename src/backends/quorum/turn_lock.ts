/**
 * Puts the waiters for a quorum's lock in order, so that only one of them requests it at a time.
 *
 * If waiters queued on all servers, the servers would notify different waiters, who would split the
 * votes. So a waiter first waits for the turn lock, which is an ordinary lock with a separate key
 * on a single server. The waiter that holds the turn lock then requests the real lock from the
 * quorum, and later releases both.
 */

import {
  attemptToAcquire,
  createClaimWithNewOwner,
} from "../../core/attempt/attempt.ts";
import type { OwnerlessClaim, Refusal } from "../../core/backend/backend.ts";
import { runAndWaitBriefly } from "../../core/backend/clean_up_wait.ts";
import { replyTimeoutMs } from "../../core/backend/timeout.ts";
import {
  hasNoReply,
  isPermanentError,
  isSafeToRetry,
} from "../../core/common/retries.ts";
import type { GrantingQueue, LockSettings } from "../../core/hold/grant.ts";
import { HeldLock } from "../../core/hold/held_lock.ts";
import { registryOf } from "../../core/hold/registry.ts";
import { abortReasonOf, rejectOnAbort } from "../../core/util/aborts.ts";
import { pause, runOrTimeOut } from "../../core/util/clock.ts";
import type { WaitOptions } from "../../core/wait/local_queues.ts";
import { waitManagerOf } from "../../core/wait/wait_manager.ts";
import { setWaitStrategy } from "../../core/wait/wait.ts";
import {
  isServerUnavailable,
  markAndRejectIfUnresponsive,
  markUnresponsive,
  sortUnresponsiveLast,
  wasRecentlyUnresponsive,
  withAbortIfUnresponsive,
} from "./responsiveness.ts";
import { type Quorum, serverTimeoutOf } from "./quorum.ts";

/** How long to wait for the reply to the release of a turn lock. */
const TURN_RELEASE_TIMEOUT_MS = 500;
/**
 * The first pause between two attempts of the waiter that holds the turn lock. That waiter has to
 * poll if the quorum's lock is held by a caller that acquired it without waiting.
 */
const FIRST_PAUSE_MS = 3;
/**
 * The longest pause between two attempts. It is shorter than the time for which a server reserves a
 * released lock for the waiter, so the waiter doesn't miss its reservation.
 */
const MAX_PAUSE_MS = 100;
/**
 * The pause between two attempts doubles each time. Once it is longer than this, the waiter assumes
 * that the lock is going to callers that don't wait, and that therefore bypass the turn lock. From
 * then on, the waiter's attempts ask the servers to reserve the lock at its next release: see
 * `redis/features/quorum_server.ts`.
 */
const RESERVE_AFTER_PAUSE_MS = 10;

/**
 * The lease of a turn lock, which is renewed while it is held. The lease is short, because an
 * abandoned turn lock blocks all waiters even if the quorum's lock is free. Losing a turn lock
 * affects only the order of the waiters.
 */
const TURN_TTL_MS = 3_000;
const TURN_SETTINGS: LockSettings = {
  autoExtend: true,
  fencing: false,
  maxHoldMs: Infinity,
  isUnreported: true,
};

/** Returns the key of the turn lock, for which the waiters for `key` queue on one server. */
export const turnKeyOf = (key: string): string => `${key}:turn`;

/** Makes every wait for a lock of `quorum` queue for a turn lock on one of its servers first. */
export function installTurnWaitStrategy(quorum: Quorum): void {
  setWaitStrategy(quorum, (wanted, settings, options) => {
    const registry = registryOf(quorum);
    // Count the wait as a pending task, so that a `releaseAll()` that cancels the wait doesn't
    // return before the turn lock is released.
    registry.addPendingTask();
    return waitForTurnThenLock(quorum, wanted, settings, options)
      .finally(() => registry.removePendingTask());
  });
}

/**
 * Waits for the turn lock, which puts the waiters in order, and then for the `wanted` lock.
 *
 * A waiter that can't reach a majority of the servers releases the turn lock and queues again,
 * because the next waiter may be able to reach one. If it kept trying without the turn lock, the
 * two waiters would split the votes.
 */
async function waitForTurnThenLock(
  quorum: Quorum,
  wanted: OwnerlessClaim,
  settings: LockSettings,
  options: WaitOptions,
): Promise<HeldLock | Refusal> {
  const { clock } = quorum;
  const until = clock.now() + options.waitMs;
  const remainingWaitMs = () => Math.max(0, until - clock.now());
  const hadRecentReply = registryOf(quorum).hasServerRepliedRecently(
    clock.now(),
  );
  for (let hasFailed = false;; hasFailed = true) {
    const turnResult = await waitForTurnLock(
      quorum,
      wanted,
      settings,
      options,
      remainingWaitMs,
    );
    const { turn, refusal } = turnResult;
    try {
      // If the time ran out before we got the turn lock, still make one attempt, because only the
      // quorum knows whether the real lock is taken.
      const pollOptions = {
        ...options,
        waitMs: refusal ? 0 : remainingWaitMs(),
      };
      const hadReply = hadRecentReply || turnResult.wasQueued || hasFailed;
      const result = await pollQuorumForLock(
        quorum,
        wanted,
        settings,
        pollOptions,
        hadReply,
      );
      if (result instanceof HeldLock) {
        result.setGrantingQueue(createTurnReleaseHooks(quorum, turn));
        return result;
      }
      await releaseTurnLockWithoutThrowing(turn);
      if (result !== undefined) return refusal ?? result;
    } catch (error) {
      // Wait for the release of the turn lock, because the process may exit right after the error.
      await runAndWaitBriefly(
        clock,
        () => releaseTurnLockWithoutThrowing(turn),
      );
      throw error;
    }
    await pause(
      clock,
      Math.min(MAX_PAUSE_MS, remainingWaitMs()),
      settings.signal,
    );
  }
}

/**
 * Creates the hooks that release the turn lock when the quorum's lock is released, lost or handed
 * over.
 */
function createTurnReleaseHooks(
  quorum: Quorum,
  turn: HeldLock | undefined,
): GrantingQueue {
  return {
    endsAt: turn && Infinity,
    async release(_, claim) {
      const releasing = quorum.release(claim);
      // Release the turn lock concurrently, not afterwards. The caller may close the client as soon
      // as the quorum's lock is released, and the turn lock would then stay on its server.
      const [verdict] = await Promise.all([
        releasing,
        releaseTurnLockWithoutThrowing(turn),
      ]);
      return verdict;
    },
    detach() {
      // Count the turn lock's release as a pending task, so that releaseAll() waits for it.
      const registry = registryOf(quorum);
      registry.addPendingTask();
      void releaseTurnLockWithoutThrowing(turn).finally(() =>
        registry.removePendingTask()
      );
    },
  };
}

/**
 * Waits for the turn lock of `key` on the first server that replies. The result has the `turn` if
 * it was acquired, a `refusal` if the time ran out, and neither if no server could be used.
 * `wasQueued` says whether the caller had to wait in a server's queue.
 */
async function waitForTurnLock(
  quorum: Quorum,
  { key, ttlMs }: OwnerlessClaim,
  settings: LockSettings,
  options: WaitOptions,
  remainingWaitMs: () => number,
): Promise<{ turn?: HeldLock; refusal?: Refusal; wasQueued: boolean }> {
  const turn = { key: turnKeyOf(key), ttlMs: Math.min(ttlMs, TURN_TTL_MS) };
  const { signal } = settings;
  const turnSettings = { ...TURN_SETTINGS, signal };
  const timeoutMs = serverTimeoutOf(quorum);
  // How long a server may take to reply after `waitMs` has passed. It is only a part of the call's
  // reply timeout, so that there is time to try the other servers.
  const replyMs = replyTimeoutMs(quorum, ttlMs) / 4;
  let wasQueued = false;
  for (const server of sortUnresponsiveLast(quorum.servers)) {
    const withServerTimeout = <T>(request: Promise<T>) =>
      runOrTimeOut(
        quorum.clock,
        remainingWaitMs() + replyMs,
        () => markAndRejectIfUnresponsive(server, turn.key, timeoutMs, request),
      );
    try {
      // If we don't know yet whether the client has a real server with wait queues, probe it first.
      const queue = server.queue ??
        (server.findQueue &&
          await withServerTimeout(
            rejectOnAbort(signal!, server.findQueue(turn.key)),
          ));
      if (queue === undefined) {
        // The server has no queues, or has not replied to the probe. We can't wait there, so make
        // other waiters try this server last too.
        markUnresponsive(server);
        continue;
      }
      const claim = createClaimWithNewOwner(turn, options.label, turnSettings);
      if (!queue.isSubscribed) {
        const pendingAttempt = attemptToAcquire(
          server,
          claim,
          turnSettings,
          (result) => result,
        );
        const result = await withServerTimeout(pendingAttempt)
          .catch((error) => {
            // We have given up on this server, but it may still grant the turn lock. Release such a
            // late grant, or it would block the other waiters.
            pendingAttempt.then(
              (late) =>
                void (late instanceof HeldLock &&
                  releaseTurnLockWithoutThrowing(late)),
              () => {},
            );
            throw error;
          });
        if (result instanceof HeldLock) return { turn: result, wasQueued };
      }
      wasQueued = true;
      const waitOptions = { ...options, waitMs: remainingWaitMs(), replyMs };
      const wait = (signal: AbortSignal) =>
        waitManagerOf(server, queue).waitForLock(turn, {
          ...turnSettings,
          signal,
        }, waitOptions);
      const result = await withAbortIfUnresponsive(
        server,
        claim,
        timeoutMs,
        signal,
        wait,
      );
      if (result instanceof HeldLock) return { turn: result, wasQueued };
      return { refusal: result, wasQueued };
    } catch (error) {
      if (signal?.aborted) throw abortReasonOf(signal);
      // Continue with the next server. Marking this server as unresponsive sends other waiters to
      // the next server too, and waiters that queue on different servers aren't served in order. So
      // mark the server only if we gave it its full timeout to reply.
      if (replyMs >= timeoutMs && isServerUnavailable(error)) {
        markUnresponsive(server);
      }
    }
  }
  return { wasQueued };
}

/**
 * Polls the quorum until it grants the lock, or until `waitMs` has passed.
 *
 * @param hadReply Whether a server has already replied to this call, or to another call just before
 * it.
 * @returns The lock, or the last refusal if the time ran out. Returns `undefined` if no majority
 * replied, and there is time left to try again.
 */
async function pollQuorumForLock(
  quorum: Quorum,
  wanted: OwnerlessClaim,
  settings: LockSettings,
  { label, waitMs }: WaitOptions,
  hadReply: boolean,
): Promise<HeldLock | Refusal | undefined> {
  const { clock } = quorum;
  const until = clock.now() + waitMs;
  let lastRefusal: Refusal | undefined;
  let pauseMs = FIRST_PAUSE_MS;
  try {
    for (;; pauseMs = Math.min(pauseMs * 2, MAX_PAUSE_MS)) {
      // Each attempt uses a new owner. After a failed attempt, we release the lock on the servers
      // that may have granted it. Such a release can arrive late, and with the same owner it would
      // free the lock that the next attempt has acquired on that server.
      const hasTurn = pauseMs > RESERVE_AFTER_PAUSE_MS;
      const claim = {
        ...createClaimWithNewOwner(wanted, label, settings),
        hasTurn,
      };
      try {
        const result = await attemptToAcquire(
          quorum,
          claim,
          settings,
          (result) => result,
        );
        if (result instanceof HeldLock) return result;
        lastRefusal = result;
      } catch (error) {
        // If the servers have replied to this caller before, keep waiting while they are
        // unreachable. Otherwise a missing reply fails the call.
        const wasReachable = hadReply || lastRefusal !== undefined;
        const isRetryable = isSafeToRetry(error) ||
          (wasReachable && hasNoReply(error) && !isPermanentError(error) &&
            !quorum.isClosed?.());
        const isWaitOver = settings.signal?.aborted || clock.now() >= until;
        if (!isRetryable || isWaitOver) throw error;
        return undefined;
      }
      const remainingWaitMs = until - clock.now();
      if (remainingWaitMs <= 0) return lastRefusal;
      const { retryAfterMs = Infinity } = lastRefusal;
      const nextMs = pauseMs * (0.5 + Math.random());
      const ms = Math.min(nextMs, retryAfterMs + 1, remainingWaitMs);
      await pause(clock, ms, settings.signal);
    }
  } finally {
    if (pauseMs > RESERVE_AFTER_PAUSE_MS) {
      for (const server of quorum.servers) server.finishTurn?.(wanted.key);
    }
  }
}

/**
 * Releases the turn lock, if there is one, so that the next waiter can request the quorum's lock.
 * It never rejects. It waits for the reply or a timeout, unless the server was recently
 * unresponsive.
 */
async function releaseTurnLockWithoutThrowing(
  turn: HeldLock | undefined,
): Promise<void> {
  if (turn === undefined) return;
  const { backend, claim } = turn;
  const isUnresponsive = wasRecentlyUnresponsive(backend);
  const releasing = turn.ownership.releaseUnlessReleased();
  const released = markAndRejectIfUnresponsive(
    backend,
    claim.key,
    TURN_RELEASE_TIMEOUT_MS,
    releasing,
  )
    // Retry in the background, or the next waiter would be blocked until the turn lock expires.
    .catch(() => turn.ownership.releaseInBackground());
  if (!isUnresponsive) await released;
}
