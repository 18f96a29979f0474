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
 * Gives the lock of `previousClaim` to `owner` on all servers, and returns the majority's reply.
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
  // A server that misses the change gets a release for the previous owner, but only if the library
  // generated that owner. A custom owner may acquire the lock again, and a delayed release would
  // then free its new lock.
  const isGenerated = decodeOwnerLease(previousClaim.owner) !== undefined;
  let needsCleanUp = false;
  // Releases the previous owner's lock on a server that didn't confirm the change. The change may
  // have failed there, or may have arrived before the attempt that acquired the lock.
  const releasePreviousOwnerIfUnchanged = (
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
        releasePreviousOwnerIfUnchanged(outcome, serverIndex);
        // A server that changes the owner has in effect granted the lock to the new owner. So treat
        // its reply like a reply to an attempt: if the new owner has finished before the reply
        // arrives, the lock is released on that server.
        const vote = outcome === "done" ? GRANTED : { granted: false } as const;
        voteTracker.releaseVoteIfUnwanted(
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
        outcomes.forEach(releasePreviousOwnerIfUnchanged);
        return verdict;
      },
    },
  );
}
