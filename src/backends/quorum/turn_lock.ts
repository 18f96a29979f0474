/**
 * Orders the waiters of a quorum by making them take turns.
 *
 * Queues on several servers would notify different waiters, who would split the votes. So a waiter
 * first waits for its turn, which is an ordinary lock on a separate key on one server. The waiter
 * with the turn requests the lock from the quorum, and later releases both.
 */

import {
  attemptToAcquire,
  createClaimWithNewOwner,
} from "../../core/attempt/attempt.ts";
import type { OwnerlessClaim, Refusal } from "../../core/backend/backend.ts";
import { waitBrieflyForCleanUp } from "../../core/backend/clean_ups.ts";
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
  markUnresponsive,
  rejectIfUnresponsive,
  sortUnresponsiveLast,
  wasRecentlyUnresponsive,
  withAbortIfUnresponsive,
} from "./responsiveness.ts";
import { type Quorum, serverTimeoutOf } from "./quorum.ts";

/** How long to wait for the reply to the release of a turn. */
const TURN_RELEASE_TIMEOUT_MS = 500;
/** The first pause between two attempts, while the lock's holder is one that had no turn. */
const FIRST_PAUSE_MS = 3;
/** The longest pause. A server reserves the lock for the waiter with the turn for longer. */
const MAX_PAUSE_MS = 100;
/**
 * The pause between two attempts doubles each time. Once it is longer than this, the holder must be
 * a process that takes no turns, because it never waits. The waiter then has the servers reserve
 * the lock for it (see `quorum_server.ts`).
 */
const RESERVE_AFTER_PAUSE_MS = 10;

/**
 * The lease of a turn, which is renewed. It is short, because an abandoned turn keeps all waiters
 * from a lock that may be free. Losing a turn affects only the order.
 */
const TURN_TTL_MS = 3_000;
const TURN_SETTINGS: LockSettings = {
  autoExtend: true,
  fencing: false,
  maxHoldMs: Infinity,
  isUnreported: true,
};

/** Returns the key of the turn for `key`. */
export const turnKeyOf = (key: string): string => `${key}:turn`;

/** Makes all waiters of `quorum` take turns on one of its servers. */
export function installTurnWaitStrategy(quorum: Quorum): void {
  setWaitStrategy(quorum, (wanted, settings, options) => {
    const registry = registryOf(quorum);
    // Count the wait as an attempt, so that releaseAll() waits until the turn is released.
    registry.addPendingTask();
    return waitForTurnThenLock(quorum, wanted, settings, options)
      .finally(() => registry.removePendingTask());
  });
}

/**
 * Waits for the turn, and then for the `wanted` lock. A waiter that can't reach a majority queues
 * again, because the next waiter may reach one. If it kept trying without the turn, it would split
 * the votes.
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
      // Without the turn, still try once, because only the quorum knows whether the lock is taken.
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
      await releaseTurnQuietly(turn);
      if (result !== undefined) return refusal ?? result;
    } catch (error) {
      // Wait for the release, because the process may exit right after the error.
      await waitBrieflyForCleanUp(clock, () => releaseTurnQuietly(turn));
      throw error;
    }
    await pause(
      clock,
      Math.min(MAX_PAUSE_MS, remainingWaitMs()),
      settings.signal,
    );
  }
}

/** Returns the hooks that release `turn` when the hold on `quorum` is over. */
function createTurnReleaseHooks(
  quorum: Quorum,
  turn: HeldLock | undefined,
): GrantingQueue {
  return {
    endsAt: turn && Infinity,
    async release(_, claim) {
      const releasing = quorum.release(claim);
      // Release both concurrently. The caller may close the client as soon as the lock is released,
      // and the turn would then stay on its server.
      const [verdict] = await Promise.all([
        releasing,
        releaseTurnQuietly(turn),
      ]);
      return verdict;
    },
    detach() {
      // Count the release as an attempt, so that releaseAll() waits for it.
      const registry = registryOf(quorum);
      registry.addPendingTask();
      void releaseTurnQuietly(turn).finally(() => registry.removePendingTask());
    },
  };
}

/**
 * Acquires the turn on the first server that replies. The result has a `refusal` if the wait ran
 * out, and neither a `turn` nor a `refusal` if no server could be used. `wasQueued` says whether
 * the caller waited in a queue.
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
  // How long a server may take beyond `waitMs`. It leaves time to try the other servers before the
  // call times out.
  const replyMs = replyTimeoutMs(quorum, ttlMs) / 4;
  let wasQueued = false;
  for (const server of sortUnresponsiveLast(quorum.servers)) {
    const withServerTimeout = <T>(request: Promise<T>) =>
      runOrTimeOut(
        quorum.clock,
        remainingWaitMs() + replyMs,
        () => rejectIfUnresponsive(server, turn.key, timeoutMs, request),
      );
    try {
      // A minimal client has to be probed to find out whether it has queues.
      const queue = server.queue ??
        (server.findQueue &&
          await withServerTimeout(
            rejectOnAbort(signal!, server.findQueue(turn.key)),
          ));
      if (queue === undefined) {
        // The server has no queues, or has not replied to the probe.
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
            // If the turn is granted after all, release it, or it would block the other waiters.
            pendingAttempt.then(
              (late) =>
                void (late instanceof HeldLock && releaseTurnQuietly(late)),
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
      // Continue with the next server, which makes the order approximate. For that reason, other
      // calls avoid this server only if it was given its whole timeout.
      if (replyMs >= timeoutMs && isServerUnavailable(error)) {
        markUnresponsive(server);
      }
    }
  }
  return { wasQueued };
}

/**
 * Polls the quorum until it grants the lock, or until `waitMs` is over.
 *
 * @param hadReply Whether a server has already replied to this call, or to another call just before
 * it.
 * @returns `undefined` if no majority replied, and there is time left to wait for one.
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
      // Each attempt uses a new owner. The clean-up after one attempt may reach a server late, and
      // must not remove a vote of the next attempt.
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
        // A caller that has had a reply before also waits for unreachable servers to come back.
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

/** Passes the turn to the next waiter. Resolves when that is done, or has timed out. */
async function releaseTurnQuietly(turn: HeldLock | undefined): Promise<void> {
  if (turn === undefined) return;
  const { backend, claim } = turn;
  const isUnresponsive = wasRecentlyUnresponsive(backend);
  const releasing = turn.ownership.releaseUnlessReleased();
  const released = rejectIfUnresponsive(
    backend,
    claim.key,
    TURN_RELEASE_TIMEOUT_MS,
    releasing,
  )
    // Retry in the background, or the next waiter would have to wait until the turn expires.
    .catch(() => turn.ownership.releaseInBackground());
  if (!isUnresponsive) await released;
}
