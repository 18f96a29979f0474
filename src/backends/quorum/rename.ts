/** Changes the owner of a quorum's lock, and releases any votes left with the former owner. */

import {
  type Claim,
  GRANTED,
  type Verdict,
} from "../../core/backend/backend.ts";
import { leaseIn } from "../../core/common/owner_lease.ts";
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
  // An owner of the caller's choice may hold the lock again.
  const isDrawn = leaseIn(former.owner) !== undefined;
  let isRenamed = false;
  // A server that has missed it, or has voted after it, would keep the former owner.
  const cleanUp = (answer: unknown, index: number) => {
    const isMissed = answer !== undefined && answer !== "done";
    if (isRenamed && isDrawn && isMissed) quorum.servers[index].discard(former);
  };
  return sendToAll<Verdict, Verdict>(quorum, "change the owner of", claim.key, {
    send: (member) => member.rename!(former, owner),
    onReply(answer, index) {
      cleanUp(answer, index);
      // A server that does it late has given the new owner its vote.
      const vote = answer === "done" ? GRANTED : { granted: false } as const;
      votes.receive(claim, open, isFailure(answer) ? answer : vote, index);
    },
    decide(heard) {
      const verdict = verdictOf("change the owner of", claim.key, heard);
      if (isFailure(verdict)) throw verdict;
      isRenamed = verdict === "done";
      if (isRenamed && isDrawn) votes.refuse(former);
      heard.forEach(cleanUp);
      return verdict;
    },
  });
}
