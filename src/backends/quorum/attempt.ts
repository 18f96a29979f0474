/** Counts the servers' votes on an attempt, and releases them unless they form a majority. */

import {
  type Backend,
  type Claim,
  clockOf,
  type Grant,
  GRANTED,
  type Refusal,
} from "../../core/backend/backend.ts";
import { awaitCleanUps } from "../../core/backend/clean_ups.ts";
import {
  failureOf,
  isFailure,
  isReply,
  majorityOf,
  type Outcomes,
  type Quorum,
  type QuorumRequest,
  sendToAll,
  timeoutOf,
} from "./quorum.ts";
import { mayBeGranted, type Votes } from "./votes.ts";

export type Vote = Grant | Refusal;

/** For how long a failure counts if the server is not asked. */
const REMEMBERED_MS = 10_000;

/**
 * The servers that have failed an attempt and answered none in time since, and when each was last
 * asked in vain.
 */
const failedAt = new WeakMap<Backend, number>();

/** Takes in that `server` has not answered yet. Returns whether it has failed lately. */
function noteMissing(server: Backend): boolean {
  const before = failedAt.get(server);
  if (before === undefined) return false;
  const now = clockOf(server).now();
  if (now - before >= REMEMBERED_MS) return false;
  failedAt.set(server, now);
  return true;
}

/**
 * The question by which the servers of `quorum` vote on an attempt. If a majority grants it, the
 * result has the greatest of their fencing tokens.
 */
export function collectVotes(
  quorum: Quorum,
  votes: Votes,
  claim: Claim,
  send: QuorumRequest<Vote, Vote>["send"],
): Promise<Vote> {
  const { servers: members, clock } = quorum;
  const majority = majorityOf(members.length);
  const most = members.length - majority;
  const open = votes.begin(claim);
  const dueAt = clock.now() + timeoutOf(quorum, claim.ttlMs);
  let isCleaned = false;
  const cleanUp = (heard: Outcomes<Vote>) => {
    if (isCleaned) return;
    isCleaned = true;
    open.isWanted = false;
    for (const [index, answer] of heard.entries()) {
      // A server without an answer is told now, and again when it answers.
      if (answer === undefined || mayBeGranted(answer)) {
        members[index].discard(claim);
      }
    }
  };
  return sendToAll<Vote, Vote>(quorum, "acquire", claim.key, {
    send,
    onReply(answer, index) {
      const now = clock.now();
      if (now > dueAt) failedAt.set(members[index], now);
      else if (!isFailure(answer)) failedAt.delete(members[index]);
      votes.receive(claim, open, answer, index);
    },
    decide(heard) {
      let granted = 0;
      let refused = 0;
      let failed = 0;
      let doubtful = 0;
      for (let index = 0; index < heard.length; index++) {
        const answer = heard[index];
        if (answer === undefined) {
          if (noteMissing(members[index])) doubtful++;
        } else if (isFailure(answer)) {
          failed++;
          failedAt.set(members[index], clock.now());
        } else if (answer.granted) granted++;
        else refused++;
      }
      if (granted >= majority) return grantOf(heard);
      const hasMajorityAnswered = granted + refused >= majority;
      // Callers who kept split votes until a timeout would keep each other from a free lock:
      // each vote that comes free goes to a new caller, who is refused the others.
      const against = refused + failed + (hasMajorityAnswered ? doubtful : 0);
      if (against > most) cleanUp(heard);
      // Too few servers are up to know whether the lock is taken.
      if (failed > most) throw failureOf("acquire", claim.key, heard);
      // A majority answered, and refusals are what keeps the lock from us.
      const isRefused = refused > most || hasMajorityAnswered && isCleaned;
      return isRefused ? refusalOf(heard) : undefined;
    },
  }, claim.ttlMs).then(async (result) => {
    // The process may exit right after a refusal.
    if (!result.granted) await awaitCleanUps(quorum);
    return result;
  });
}

function grantOf(heard: Outcomes<Vote>): Grant {
  const tokens = heard.filter(isReply)
    .flatMap((vote) => vote.granted ? vote.fencingToken ?? [] : []);
  if (tokens.length === 0) return GRANTED;
  return { granted: true, fencingToken: Math.max(...tokens) };
}

/** A refusal that says after how long a majority could be free. */
function refusalOf(heard: Outcomes<Vote>): Refusal {
  const endless = heard.filter(isReply)
    .filter((vote) => !vote.granted && vote.isEndless);
  if (heard.length - endless.length < majorityOf(heard.length)) {
    return { granted: false, isEndless: true };
  }
  const left = heard.map((answer) => {
    if (isFailure(answer)) return Infinity;
    // What was granted is given back at once; a missing answer may be a grant.
    return answer?.granted === false ? answer.retryAfterMs ?? Infinity : 0;
  }).sort((a, b) => a - b);
  const retryAfterMs = left[majorityOf(heard.length) - 1];
  return retryAfterMs > 0 && retryAfterMs < Infinity
    ? { granted: false, retryAfterMs }
    : { granted: false };
}
