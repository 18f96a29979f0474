/** Changes the owner of a quorum's lock, and releases any votes left with the former owner. */

import {
  type Claim,
  GRANTED,
  type Verdict,
} from "../../core/backend/backend.ts";
import { decodeOwnerLease } from "../../core/common/owner_lease.ts";
import {
  isFailure,
  majorityVerdictOrError,
  type QuorumServers,
  sendToAllAndDecide,
} from "./quorum.ts";
import type { VoteTracker } from "./votes.ts";

/** Gives the lock of `previousClaim` to `owner` on a majority of the servers. */
export function changeOwnerOnMajority(
  quorum: QuorumServers,
  voteTracker: VoteTracker,
  previousClaim: Claim,
  owner: string,
): Promise<Verdict> {
  const claim = { key: previousClaim.key, owner, ttlMs: previousClaim.ttlMs };
  const pendingVotes = voteTracker.startExpectingVotes(claim);
  // A custom owner may hold the lock again, so only a generated owner is cleaned up.
  const isGenerated = decodeOwnerLease(previousClaim.owner) !== undefined;
  let needsCleanUp = false;
  // A server that missed the change, or that voted after it, would keep the former owner.
  const discardPreviousOwnerIfMissed = (
    outcome: unknown,
    serverIndex: number,
  ) => {
    const isMissed = outcome !== undefined && outcome !== "done";
    if (needsCleanUp && isMissed) {
      quorum.servers[serverIndex]!.discard(previousClaim);
    }
  };
  return sendToAllAndDecide<Verdict, Verdict>(
    quorum,
    "change the owner of",
    claim.key,
    {
      send: (server) => server.rename!(previousClaim, owner),
      onReply(outcome, serverIndex) {
        discardPreviousOwnerIfMissed(outcome, serverIndex);
        // A server that changes the owner late has given the new owner a late vote.
        const vote = outcome === "done" ? GRANTED : { granted: false } as const;
        voteTracker.keepOrReleaseVote(
          claim,
          pendingVotes,
          isFailure(outcome) ? outcome : vote,
          serverIndex,
        );
      },
      decide(outcomes) {
        const verdict = majorityVerdictOrError(
          "change the owner of",
          claim.key,
          outcomes,
        );
        if (isFailure(verdict)) throw verdict;
        needsCleanUp = isGenerated && verdict === "done";
        if (needsCleanUp) voteTracker.markLateVotesUnwanted(previousClaim);
        outcomes.forEach(discardPreviousOwnerIfMissed);
        return verdict;
      },
    },
  );
}
