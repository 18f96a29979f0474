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
import { waitBrieflyForBackgroundReleases } from "../../core/backend/clean_up_wait.ts";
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

/** How long a server counts as recently failed after its time in `failedAt`. */
const REMEMBERED_MS = 10_000;

/**
 * The servers that may be down, each with the time of the latest sign of that. A server is added
 * when it fails an attempt to acquire a lock, or replies too late. While it counts as recently
 * failed, its time is updated whenever we count votes without its reply. The server is removed when
 * it replies to an attempt in time.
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
  const releasePartialGrantsOnce = (outcomes: ServerOutcomes<Vote>) => {
    if (areVotesReleased) return;
    areVotesReleased = true;
    pendingVotes.isWanted = false;
    for (const [serverIndex, vote] of outcomes.entries()) {
      // A server that has not replied yet may still grant the lock, so release the lock there too.
      // If its reply later shows that it may have granted the lock, `voteTracker` sends a second
      // release.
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
      voteTracker.releaseVoteIfUnwanted(
        claim,
        pendingVotes,
        vote,
        serverIndex,
      );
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
      // Once a majority has replied, assume that a server without a reply won't grant the lock if
      // it has failed recently. Otherwise callers that each have the lock on too few servers would
      // keep it there until the failed server times out. Whenever one of them gave up, a new caller
      // would get the lock on the freed servers only, and so nobody would ever get a majority.
      const against = refused + failed +
        (hasMajorityReplied ? presumedDown : 0);
      if (against > maxMinority) releasePartialGrantsOnce(outcomes);
      // So many servers have failed that we can't tell whether the lock is taken.
      if (failed > maxMinority) {
        throw noMajorityError("acquire", claim.key, outcomes);
      }
      // Report the lock as taken if too many servers refused it. Do the same if a majority has
      // replied, but too few granted the lock, so that we have already released it again.
      const isRefused = refused > maxMinority ||
        (hasMajorityReplied && areVotesReleased);
      return isRefused ? combineRefusals(outcomes) : undefined;
    },
  }, claim.ttlMs).then(async (result) => {
    // After a refusal, we are still releasing the lock on the servers that granted it. Wait briefly
    // for those releases, because the process may exit as soon as we return.
    if (!result.granted) await waitBrieflyForBackgroundReleases(quorum);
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
    // Count a server as free if it granted the lock, because we immediately release it there. The
    // same goes for a server that has not replied, because it may have granted the lock too.
    return vote?.granted === false ? vote.retryAfterMs ?? Infinity : 0;
  }).sort((a, b) => a - b);
  const retryAfterMs = freeInMs[majorityOf(outcomes.length) - 1]!;
  return retryAfterMs > 0 && retryAfterMs < Infinity
    ? { granted: false, retryAfterMs }
    : { granted: false };
}
