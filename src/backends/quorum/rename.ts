/** Changes the owner of a quorum's lock, and releases any votes left with the former owner. */

import {
  type Claim,
  GRANTED,
  type Verdict,
} from "../../core/backend/backend.ts";
import { decodeOwnerLease } from "../../core/common/owner_lease.ts";
import { isFailure, sendToAll, type Servers, verdictOf } from "./quorum.ts";
import type { Votes } from "./votes.ts";

/** Gives the lock of `former` to `owner` on a majority of the servers. */
export function rename(
  quorum: Servers,
  votes: Votes,
  former: Claim,
  owner: string,
): Promise<Verdict> {
  const claim = { key: former.key, owner, ttlMs: former.ttlMs };
  const open = votes.begin(claim);
  // A custom owner may hold the lock again, so only a generated owner is cleaned up.
  const isGenerated = decodeOwnerLease(former.owner) !== undefined;
  let needsCleanUp = false;
  // A server that missed the change, or that voted after it, would keep the former owner.
  const cleanUp = (outcome: unknown, index: number) => {
    const isMissed = outcome !== undefined && outcome !== "done";
    if (needsCleanUp && isMissed) quorum.servers[index]!.discard(former);
  };
  return sendToAll<Verdict, Verdict>(quorum, "change the owner of", claim.key, {
    send: (server) => server.rename!(former, owner),
    onReply(outcome, index) {
      cleanUp(outcome, index);
      // A server that changes the owner late has given the new owner a late vote.
      const vote = outcome === "done" ? GRANTED : { granted: false } as const;
      votes.receive(claim, open, isFailure(outcome) ? outcome : vote, index);
    },
    decide(outcomes) {
      const verdict = verdictOf("change the owner of", claim.key, outcomes);
      if (isFailure(verdict)) throw verdict;
      needsCleanUp = isGenerated && verdict === "done";
      if (needsCleanUp) votes.refuse(former);
      outcomes.forEach(cleanUp);
      return verdict;
    },
  });
}
