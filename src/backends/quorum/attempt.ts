/** Counts the servers' votes on an attempt, and releases them unless they form a majority. */

import {
  type Backend,
  type Claim,
  clockOf,
  type Grant,
  GRANTED,
  type Refusal,
} from "../../core/backend/backend.ts";
import { waitBrieflyForDiscards } from "../../core/backend/clean_ups.ts";
import {
  isFailure,
  isSuccessfulReply,
  majorityOf,
  noMajorityError,
  type Quorum,
  type QuorumRequest,
  sendToAllAndDecide,
  type ServerOutcomes,
  serverTimeoutOf,
} from "./quorum.ts";
import { mayBeGranted, type VoteTracker } from "./votes.ts";

export type Vote = Grant | Refusal;

/** How long a server's failure is remembered if the server gets no further attempt. */
const REMEMBERED_MS = 10_000;

/**
 * The servers that have failed an attempt and have not replied in time since. The value is when the
 * server last missed an attempt.
 */
const failedAt = new WeakMap<Backend, number>();

function hasFailedRecently(server: Backend): boolean {
  const lastFailedAt = failedAt.get(server);
  return lastFailedAt !== undefined &&
    clockOf(server).now() - lastFailedAt < REMEMBERED_MS;
}

/**
 * Sends an attempt to all servers with `send`, and counts their votes. If a majority grants the
 * lock, the result has the greatest of their fencing tokens. Otherwise the votes are released.
 */
export function tryAcquireOnMajority(
  quorum: Quorum,
  voteTracker: VoteTracker,
  claim: Claim,
  send: QuorumRequest<Vote, Vote>["send"],
): Promise<Vote> {
  const { servers, clock } = quorum;
  const majority = majorityOf(servers.length);
  const maxMinority = servers.length - majority;
  const pendingVotes = voteTracker.startExpectingVotes(claim);
  const dueAt = clock.now() + serverTimeoutOf(quorum, claim.ttlMs);
  let areVotesReleased = false;
  const releaseVotesOnce = (outcomes: ServerOutcomes<Vote>) => {
    if (areVotesReleased) return;
    areVotesReleased = true;
    pendingVotes.isWanted = false;
    for (const [index, vote] of outcomes.entries()) {
      // A server that has not replied gets a clean-up now, and another one when it replies.
      if (vote === undefined || mayBeGranted(vote)) {
        servers[index]!.discard(claim);
      }
    }
  };
  return sendToAllAndDecide<Vote, Vote>(quorum, "acquire", claim.key, {
    send,
    onReply(vote, index) {
      const now = clock.now();
      if (now > dueAt) failedAt.set(servers[index]!, now);
      else if (!isFailure(vote)) failedAt.delete(servers[index]!);
      voteTracker.keepOrReleaseVote(claim, pendingVotes, vote, index);
    },
    decide(outcomes) {
      let granted = 0;
      let refused = 0;
      let failed = 0;
      let presumedDown = 0;
      for (let index = 0; index < outcomes.length; index++) {
        const server = servers[index]!;
        const vote = outcomes[index];
        if (vote === undefined) {
          if (!hasFailedRecently(server)) continue;
          presumedDown++;
          failedAt.set(server, clock.now());
        } else if (isFailure(vote)) {
          failed++;
          failedAt.set(server, clock.now());
        } else if (vote.granted) granted++;
        else refused++;
      }
      if (granted >= majority) return combineGrants(outcomes);
      const hasMajorityReplied = granted + refused >= majority;
      // Don't wait for a server that has failed recently. Callers that kept split votes until its
      // timeout would keep each other from a free lock, because each released vote goes to a new
      // caller, who is refused the other votes.
      const against = refused + failed +
        (hasMajorityReplied ? presumedDown : 0);
      if (against > maxMinority) releaseVotesOnce(outcomes);
      // Too few servers are up to know whether the lock is taken.
      if (failed > maxMinority) {
        throw noMajorityError("acquire", claim.key, outcomes);
      }
      // The lock counts as taken if a majority has replied, but too many of them refused it.
      const isRefused = refused > maxMinority ||
        (hasMajorityReplied && areVotesReleased);
      return isRefused ? combineRefusals(outcomes) : undefined;
    },
  }, claim.ttlMs).then(async (result) => {
    // The process may exit right after a refusal.
    if (!result.granted) await waitBrieflyForDiscards(quorum);
    return result;
  });
}

function combineGrants(outcomes: ServerOutcomes<Vote>): Grant {
  const tokens = outcomes.filter(isSuccessfulReply)
    .flatMap((vote) => vote.granted ? vote.fencingToken ?? [] : []);
  if (tokens.length === 0) return GRANTED;
  return { granted: true, fencingToken: Math.max(...tokens) };
}

/** Creates a refusal that says how soon the lock could be free on a majority of the servers. */
function combineRefusals(outcomes: ServerOutcomes<Vote>): Refusal {
  const withoutExpiry = outcomes.filter(isSuccessfulReply)
    .filter((vote) => !vote.granted && vote.isEndless);
  if (outcomes.length - withoutExpiry.length < majorityOf(outcomes.length)) {
    return { granted: false, isEndless: true };
  }
  const freeInMs = outcomes.map((vote) => {
    if (isFailure(vote)) return Infinity;
    // A granted vote is released immediately, and a missing reply may be a grant too.
    return vote?.granted === false ? vote.retryAfterMs ?? Infinity : 0;
  }).sort((a, b) => a - b);
  const retryAfterMs = freeInMs[majorityOf(outcomes.length) - 1]!;
  return retryAfterMs > 0 && retryAfterMs < Infinity
    ? { granted: false, retryAfterMs }
    : { granted: false };
}
