/** Sends a request to all servers of a quorum, and evaluates the replies of the majority. */

import {
  type Backend,
  clockOf,
  type Verdict,
} from "../../core/backend/backend.ts";
import { STALL_MS, timeoutError } from "../../core/backend/timeout.ts";
import {
  asLasting,
  asOutage,
  asTransient,
  callAsync,
  hasNoReply,
  isLasting,
  LockBackendError,
  toFailure,
} from "../../core/common/errors.ts";
import { type Clock, whenLate } from "../../core/util/clock.ts";

/**
 * The default timeout of one server: longer than a lost packet takes across an ocean,
 * and short enough that nobody minds. A renewal without an answer is sent again
 * after the same part of the lease.
 */
const TIMEOUT_MS = 500;
const TIMEOUT_PART = 1 / 6;

/** The servers of a quorum, all of which go by one clock. */
export interface Servers extends Pick<Backend, "serverTimeoutMs"> {
  readonly servers: readonly Backend[];
  readonly clock: Clock;
}

/** The backend of a quorum. */
export type Quorum = Backend & Servers;

/** How long to wait for a server of `quorum`, about a lease of `ttlMs`. */
export function timeoutOf(quorum: Servers, ttlMs: number = Infinity): number {
  return quorum.serverTimeoutMs ?? Math.min(ttlMs * TIMEOUT_PART, TIMEOUT_MS);
}

/**
 * How much longer to wait for a server that may take `limitMs` for each answer. One
 * question can take several answers, as the first one through a client does.
 */
export function leftToReplyMs(
  server: Backend,
  limitMs: number,
  busyAt = -Infinity,
): number {
  const { heardAt = -Infinity } = server;
  return Math.max(heardAt, busyAt) + limitMs - clockOf(server).now();
}

/** How many of `count` servers are a majority. Any two majorities share a server. */
export function majorityOf(count: number): number {
  return Math.floor(count / 2) + 1;
}

/** When each server gave its last answer to any question. */
const answeredAt = new WeakMap<Backend, number>();

/** Takes in that `server` has answered. */
export function recordReply(server: Backend): void {
  answeredAt.set(server, clockOf(server).now());
}

/** How many answers of a server one question may take at most. */
const MOST_ANSWERS = 8;

/** The answer of a server, its error, or `undefined` as long as there is neither. */
export type Outcome<Answer> = Answer | LockBackendError | undefined;

/** The outcome of each server. */
export type Outcomes<Answer> = readonly Outcome<Answer>[];

/** A question to all servers. */
export interface QuorumRequest<Answer, Result> {
  send(member: Backend, index: number): Promise<Answer>;
  /** Called with each answer when it comes, also after the result or the timeout. */
  onReply?(answer: Answer | LockBackendError, index: number): void;
  /**
   * The result as soon as it is certain, `undefined` before. Called after each answer. It
   * has to return a result when all servers have answered or failed.
   */
  decide(heard: Outcomes<Answer>): Result | undefined;
}

/**
 * Asks all servers at once, and resolves as soon as there is a result, without waiting
 * for the other answers.
 *
 * @param action The action for error messages, such as `acquire`.
 * @param ttlMs The lease that it is about, which limits the wait for a server.
 * @throws What `decide` throws, as a rejection.
 */
export function sendToAll<Answer, Result>(
  quorum: Servers,
  action: string,
  key: string,
  question: QuorumRequest<Answer, Result>,
  ttlMs?: number,
): Promise<Result> {
  const { servers: members, clock } = quorum;
  const limitMs = timeoutOf(quorum, ttlMs);
  return new Promise((resolve, reject) => {
    const heard: Outcome<Answer>[] = members.map(() => undefined);
    let isOver = false;
    let cancel: (() => void) | undefined;
    const note = (answer: Answer | LockBackendError, index: number) => {
      if (isOver || heard[index] !== undefined) return;
      heard[index] = answer;
      try {
        const result = question.decide(heard);
        if (result === undefined) return;
        resolve(result);
      } catch (error) {
        reject(error);
      }
      isOver = true;
      cancel?.();
    };
    const answered = (answer: Answer | LockBackendError, index: number) => {
      question.onReply?.(answer, index);
      note(answer, index);
    };
    const sentAt = clock.now();
    let looks = 0;
    const giveUp = () => {
      let nextMs = Infinity;
      const canWait = ++looks <= MOST_ANSWERS;
      // Rather than fail, wait for servers that work off earlier questions.
      const lacksMajority = count(heard, isReply) < majorityOf(members.length);
      for (const [index, member] of members.entries()) {
        if (heard[index] !== undefined) continue;
        const busyAt = lacksMajority ? answeredAt.get(member) : undefined;
        const leftMs = leftToReplyMs(member, limitMs, busyAt);
        if (canWait && leftMs > 0) nextMs = Math.min(nextMs, leftMs);
        else note(timeoutError(member, action, key, limitMs), index);
      }
      if (!isOver && nextMs < Infinity) {
        cancel = whenLate(clock, giveUp, nextMs);
      }
    };
    const halfway = () => {
      const passedMs = clock.now() - sentAt;
      // The clients of a process that was blocked may have sent the question just now.
      const wasBlocked = passedMs > limitMs / 2 + STALL_MS;
      cancel = whenLate(clock, giveUp, limitMs - (wasBlocked ? 0 : passedMs));
    };
    // One timer for all, as they are asked at the same moment.
    if (limitMs < Infinity) cancel = clock.setTimer(halfway, limitMs / 2);
    members.forEach((member, index) => {
      callAsync(() => question.send(member, index)).then((answer) => {
        recordReply(member);
        answered(answer, index);
      }, (cause) => answered(toFailure(action, key, cause), index));
    });
  });
}

/** How many answers fulfil `is`. */
export function count<T>(all: readonly T[], is: (one: T) => boolean): number {
  return all.filter(is).length;
}

/** Whether the answer is the error of a server. */
export function isFailure(answer: unknown): answer is LockBackendError {
  return answer instanceof LockBackendError;
}

/** Whether the server has answered, and without an error. */
export function isReply<Answer>(outcome: Outcome<Answer>): outcome is Answer {
  return outcome !== undefined && !isFailure(outcome);
}

/** The greatest value that a majority of `count` servers reaches, or 0. */
export function majorityReaches(
  values: readonly number[],
  count: number,
): number {
  const sorted = [...values].sort((a, b) => b - a);
  return sorted[majorityOf(count) - 1] ?? 0;
}

/** The error for a missing majority. Its cause has the error of each failed server. */
export function failureOf(
  action: string,
  key: string,
  heard: Outcomes<unknown>,
): LockBackendError {
  const errors = heard.filter(isFailure);
  const numbers = heard.flatMap((it, index) => isFailure(it) ? index + 1 : []);
  const last = numbers.pop();
  const who = numbers.length === 0
    ? `server ${last}`
    : `servers ${numbers.join(", ")} and ${last}`;
  const message = `Cannot ${action} "${key}": ${who} of ${heard.length} failed`;
  const cause = new AggregateError(errors, `${who} of ${heard.length} failed`);
  const [{ reply }] = errors;
  const common = errors.every((it) => it.reply === reply) ? reply : undefined;
  const failure = new LockBackendError(key, message, cause, common);
  if (errors.some(hasNoReply)) {
    const usable = heard.length - count(errors, (it) => !it.isTransient);
    return usable >= majorityOf(heard.length) ? asOutage(failure) : failure;
  }
  // The others may work soon, or agree at the next attempt.
  const others = heard.length - count(errors, isLasting);
  const isRetryable = others >= majorityOf(heard.length);
  return isRetryable ? asTransient(failure) : asLasting(failure);
}

const OUTCOMES = ["done", "taken", "absent", "unclear", undefined];

/**
 * The verdict of a majority on a hold, as soon as that is certain:
 *
 * - `done` if a majority says so
 * - `taken` or `absent` if so many servers lack the hold that the others are no majority
 * - an error if too many servers failed to know it
 */
export function verdictOf(
  action: string,
  key: string,
  heard: Outcomes<Verdict>,
): Verdict | LockBackendError | undefined {
  const majority = majorityOf(heard.length);
  const most = heard.length - majority;
  const [done, taken, absent, unclear, open] = OUTCOMES
    .map((kind) => count(heard, (outcome) => outcome === kind));
  if (done >= majority) return "done";
  if (taken + absent > most) return taken >= absent ? "taken" : "absent";
  if (done + open >= majority || taken + absent + open > most) return undefined;
  if (done + unclear >= majority || !heard.some(isFailure)) return "unclear";
  return failureOf(action, key, heard);
}
