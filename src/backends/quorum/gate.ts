/**
 * Orders the waiters of a quorum by making them take turns.
 *
 * Queues on several servers would notify different waiters, who would split the votes. So a waiter
 * first waits for its turn, which is an ordinary lock on a separate key on one server. The waiter
 * with the turn requests the lock from the quorum, and later releases both.
 */

import { attempt, claimFor } from "../../core/attempt/attempt.ts";
import type { Refusal, Wanted } from "../../core/backend/backend.ts";
import { holdUp } from "../../core/backend/clean_ups.ts";
import { responseMs } from "../../core/backend/timeout.ts";
import {
  hasNoReply,
  isLasting,
  isTransient,
} from "../../core/common/errors.ts";
import {
  HoldDriver,
  type QueueReturn,
  type Terms,
} from "../../core/hold/hold_driver.ts";
import { registryOf } from "../../core/hold/registry.ts";
import { reasonOf, unlessAborted } from "../../core/util/aborts.ts";
import { pause, within } from "../../core/util/clock.ts";
import type { WaitOptions } from "../../core/wait/caller_queues.ts";
import { driverOf } from "../../core/wait/queue_driver.ts";
import { waitBy } from "../../core/wait/wait.ts";
import {
  avoid,
  byPresence,
  noteFailure,
  wasSilent,
  whilePresent,
  withReplyTimeout,
} from "./presence.ts";
import { type Quorum, timeoutOf } from "./quorum.ts";

/** How long to wait for the answer to the release of a turn. */
const RELEASE_MS = 500;
/** Between two attempts, while somebody holds the lock who did not wait. */
const FIRST_MS = 3;
/** Less than a member of the quorum reserves the lock for whoever has the turn. */
const LAST_MS = 100;
/**
 * With pauses of more, it is a process that takes no turns: one of version 0.1, or
 * one that never waits. Then the members are asked to reserve it.
 */
const SOON_MS = 10;

/**
 * The lease of a turn, which is renewed. Short, as one that is not given back keeps all
 * waiters from a lock that may be free. One that is lost costs only the order.
 */
const TURN_MS = 3_000;
const TURN_TERMS: Terms = {
  autoExtend: true,
  fencing: false,
  maxHoldMs: Infinity,
  isUnreported: true,
};

/** The key of the turn for `key`. */
export const turnOf = (key: string): string => `${key}:turn`;

/** Has all who wait on `quorum` take turns on one of its servers. */
export function takeTurns(quorum: Quorum): void {
  waitBy(quorum, (wanted, terms, options) => {
    const registry = registryOf(quorum);
    // So that releaseAll() waits until the turn is given back.
    registry.beginAttempt();
    return waitForTurn(quorum, wanted, terms, options)
      .finally(() => registry.endAttempt());
  });
}

/**
 * Waits for what is `wanted` on `quorum`, by turns on one of its servers. A waiter that reaches
 * no majority queues again, because the next waiter may reach one. Waiters without a turn would
 * split the votes.
 */
async function waitForTurn(
  quorum: Quorum,
  wanted: Wanted,
  terms: Terms,
  options: WaitOptions,
): Promise<HoldDriver | Refusal> {
  const { clock } = quorum;
  const until = clock.now() + options.waitMs;
  const leftMs = () => Math.max(0, until - clock.now());
  const wasJustThere = registryOf(quorum).wasJustThere(clock.now());
  for (let hasFailed = false;; hasFailed = true) {
    const taken = await acquireTurn(quorum, wanted, terms, options, leftMs);
    const { turn, refusal } = taken;
    try {
      // Without the turn it asks once, as only the quorum knows whether the lock is taken.
      const rest = { ...options, waitMs: refusal ? 0 : leftMs() };
      const hadReply = wasJustThere || taken.wasQueued || hasFailed;
      const answer = await askAgain(quorum, wanted, terms, rest, hadReply);
      if (answer instanceof HoldDriver) {
        answer.setQueueReturn(queueReturnOf(quorum, turn));
        return answer;
      }
      await releaseTurn(turn);
      if (answer !== undefined) return refusal ?? answer;
    } catch (error) {
      // The process may end right after it.
      await holdUp(clock, () => releaseTurn(turn));
      throw error;
    }
    await pause(clock, Math.min(LAST_MS, leftMs()), terms.signal);
  }
}

/** Gives `turn` back at the end of the lock on `quorum`. */
function queueReturnOf(
  quorum: Quorum,
  turn: HoldDriver | undefined,
): QueueReturn {
  return {
    endsAt: turn && Infinity,
    async release(_, claim) {
      const releasing = quorum.release(claim);
      // Once it is released the client may be closed, and the turn would stay.
      const [verdict] = await Promise.all([releasing, releaseTurn(turn)]);
      return verdict;
    },
    detach() {
      // So that releaseAll() waits for it.
      const registry = registryOf(quorum);
      registry.beginAttempt();
      void releaseTurn(turn).finally(() => registry.endAttempt());
    },
  };
}

/**
 * The turn on the first server that answers; none where no server does. And whether it was
 * waited for in a queue.
 */
async function acquireTurn(
  quorum: Quorum,
  { key, ttlMs }: Wanted,
  terms: Terms,
  options: WaitOptions,
  leftMs: () => number,
): Promise<{ turn?: HoldDriver; refusal?: Refusal; wasQueued: boolean }> {
  const turn = { key: turnOf(key), ttlMs: Math.min(ttlMs, TURN_MS) };
  const { signal } = terms;
  const turnTerms = { ...TURN_TERMS, signal };
  const silentMs = timeoutOf(quorum);
  // Beyond `waitMs`: so that there is time for other servers before the call has to end.
  const replyMs = responseMs(quorum, ttlMs) / 4;
  let wasQueued = false;
  for (const server of byPresence(quorum.servers)) {
    const inTime = <T>(asking: Promise<T>) =>
      within(
        quorum.clock,
        leftMs() + replyMs,
        () => withReplyTimeout(server, turn.key, silentMs, asking),
      );
    try {
      // A minimal client has to be probed to find out whether it has queues.
      const queue = server.queue ??
        (server.findQueue &&
          await inTime(unlessAborted(signal!, server.findQueue(turn.key))));
      if (queue === undefined) {
        // It has none, or has not answered that question.
        avoid(server);
        continue;
      }
      const claim = claimFor(turn, options.label, turnTerms);
      if (!queue.isSubscribed) {
        const trying = attempt(server, claim, turnTerms, (answer) => answer);
        const answer = await inTime(trying)
          .catch((error) => {
            // Granted all the same, it would keep the others waiting.
            trying.then(
              (late) => void (late instanceof HoldDriver && releaseTurn(late)),
              () => {},
            );
            throw error;
          });
        if (answer instanceof HoldDriver) return { turn: answer, wasQueued };
      }
      wasQueued = true;
      const rest = { ...options, waitMs: leftMs(), replyMs };
      const wait = (signal: AbortSignal) =>
        driverOf(server, queue).wait(turn, { ...turnTerms, signal }, rest);
      const answer = await whilePresent(server, claim, silentMs, signal, wait);
      if (answer instanceof HoldDriver) return { turn: answer, wasQueued };
      return { refusal: answer, wasQueued };
    } catch (error) {
      if (signal?.aborted) throw reasonOf(signal);
      // The next server is used, which makes the order approximate. So other calls avoid
      // this one only if it was given its whole timeout.
      if (replyMs >= silentMs) noteFailure(server, error);
    }
  }
  return { wasQueued };
}

/**
 * Asks the quorum until it grants the lock, or `waitMs` is over.
 *
 * @returns `undefined` if there is no majority, and time is left to wait for one.
 */
async function askAgain(
  quorum: Quorum,
  wanted: Wanted,
  terms: Terms,
  { label, waitMs }: WaitOptions,
  hadReply: boolean,
): Promise<HoldDriver | Refusal | undefined> {
  const { clock } = quorum;
  const until = clock.now() + waitMs;
  let last: Refusal | undefined;
  let pauseMs = FIRST_MS;
  try {
    for (;; pauseMs = Math.min(pauseMs * 2, LAST_MS)) {
      // Each time by another owner: what a quorum cleans up after one attempt may
      // reach a server late, and must not take the next one's vote.
      const hasTurn = pauseMs > SOON_MS;
      const claim = { ...claimFor(wanted, label, terms), hasTurn };
      try {
        const answer = await attempt(quorum, claim, terms, (answer) => answer);
        if (answer instanceof HoldDriver) return answer;
        last = answer;
      } catch (error) {
        // Who has had an answer waits for the servers to come back, too.
        const wasThere = hadReply || last !== undefined;
        const isRetryable = isTransient(error) ||
          wasThere && hasNoReply(error) && !isLasting(error) &&
            !quorum.isClosed?.();
        const isOver = terms.signal?.aborted || clock.now() >= until;
        if (!isRetryable || isOver) throw error;
        return undefined;
      }
      const leftMs = until - clock.now();
      if (leftMs <= 0) return last;
      const { retryAfterMs = Infinity } = last;
      const nextMs = pauseMs * (0.5 + Math.random());
      const ms = Math.min(nextMs, retryAfterMs + 1, leftMs);
      await pause(clock, ms, terms.signal);
    }
  } finally {
    if (pauseMs > SOON_MS) {
      for (const server of quorum.servers) server.endTurn?.(wanted.key);
    }
  }
}

/** Gives the turn to the next who waits for it: done, or no answer in time. */
async function releaseTurn(turn: HoldDriver | undefined): Promise<void> {
  if (turn === undefined) return;
  const { backend, claim } = turn;
  const isSilent = wasSilent(backend);
  const releasing = turn.release();
  const released = withReplyTimeout(backend, claim.key, RELEASE_MS, releasing)
    // The next one would wait until it expires.
    .catch(() => backend.discard(claim));
  if (!isSilent) await released;
}
