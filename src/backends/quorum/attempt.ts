/**
 * Tries to acquire a lock on all servers of a quorum. A server's grant or refusal is its vote.
 * Unless a majority grants the lock, it is released on the servers that did.
 */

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

/** How long we remember that a server failed an attempt, if it gets no further attempt. */
const REMEMBERED_MS = 10_000;

/**
 * The servers that have failed an attempt, and have not replied in time to any attempt since. The
 * value is when the server last failed, replied late, or had not yet replied when we counted the
 * votes.
 */
const failedAt = new WeakMap<Backend, number>();

function hasFailedRecently(server: Backend): boolean {
  const lastFailedAt = failedAt.get(server);
  return lastFailedAt !== undefined &&
    clockOf(server).now() - lastFailedAt < REMEMBERED_MS;
}

/**
 * Sends an attempt to all servers with `send`, and counts their votes. If a majority grants the
 * lock, the result has the greatest of their fencing tokens. Otherwise the lock is released on
 * every server that may have granted it, and the call returns a refusal, or rejects if too many
 * servers failed.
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
    for (const [serverIndex, vote] of outcomes.entries()) {
      // A server that has not replied yet may grant the lock. It gets a clean-up now, and another
      // one if its reply turns out to be a possible grant.
      if (vote === undefined || mayBeGranted(vote)) {
        servers[serverIndex]!.discard(claim);
      }
    }
  };
  return sendToAllAndDecide<Vote, Vote>(quorum, "acquire", claim.key, {
    send,
    onReply(vote, serverIndex) {
      const now = clock.now();
      if (now > dueAt) failedAt.set(servers[serverIndex]!, now);
      else if (!isFailure(vote)) failedAt.delete(servers[serverIndex]!);
      voteTracker.keepOrReleaseVote(claim, pendingVotes, vote, serverIndex);
    },
    decide(outcomes) {
      let granted = 0;
      let refused = 0;
      let failed = 0;
      let presumedDown = 0;
      for (let serverIndex = 0; serverIndex < outcomes.length; serverIndex++) {
        const server = servers[serverIndex]!;
        const vote = outcomes[serverIndex];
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
      // Once a majority has replied, count a missing server that has failed recently as a vote
      // against. Otherwise callers that have split the votes would keep them until that server
      // times out. Each vote that is then released would go to a new caller, who is refused by the
      // other servers, and so nobody would get the free lock.
      const against = refused + failed +
        (hasMajorityReplied ? presumedDown : 0);
      if (against > maxMinority) releaseVotesOnce(outcomes);
      // Too few servers are up to know whether the lock is taken.
      if (failed > maxMinority) {
        throw noMajorityError("acquire", claim.key, outcomes);
      }
      // Report the lock as taken if too many servers refused it. Do the same if a majority has
      // replied, and we have already released our votes because they can't form a majority.
      const isRefused = refused > maxMinority ||
        (hasMajorityReplied && areVotesReleased);
      return isRefused ? combineRefusals(outcomes) : undefined;
    },
  }, claim.ttlMs).then(async (result) => {
    // Give the release of our votes a moment, because the process may exit right after a refusal.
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
    // Count a server as free if it granted the lock, because we release that vote immediately. The
    // same goes for a server that has not replied, because it may have granted the lock too.
    return vote?.granted === false ? vote.retryAfterMs ?? Infinity : 0;
  }).sort((a, b) => a - b);
  const retryAfterMs = freeInMs[majorityOf(outcomes.length) - 1]!;
  return retryAfterMs > 0 && retryAfterMs < Infinity
    ? { granted: false, retryAfterMs }
    : { granted: false };
}
