/**
 * Changes the owner of a quorum's lock, and releases the lock on any server that still has the
 * previous owner.
 */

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

/**
 * Gives the lock of `previousClaim` to `owner` on all servers, and returns the majority's verdict.
 * Rejects if too many servers failed.
 */
export function changeOwnerOnMajority(
  quorum: QuorumServers,
  voteTracker: VoteTracker,
  previousClaim: Claim,
  owner: string,
): Promise<Verdict> {
  const claim = { key: previousClaim.key, owner, ttlMs: previousClaim.ttlMs };
  const pendingVotes = voteTracker.startExpectingVotes(claim);
  // Clean up after the previous owner only if the library generated it. A custom owner may acquire
  // the lock again, and a late clean-up would release that new lock.
  const isGenerated = decodeOwnerLease(previousClaim.owner) !== undefined;
  let needsCleanUp = false;
  // A server would keep the lock under the previous owner if it missed the change, or if it granted
  // the lock only after the change had reached it.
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
        // A server that changes the owner has in effect granted the lock to the new owner. Track
        // the reply as a vote, so that it is released if the new owner has finished by the time it
        // arrives.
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
