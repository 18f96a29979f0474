/**
 * Handles the votes of slow servers, which arrive after the quorum has decided.
 *
 * A late vote is kept if the lock is held, and released if the lock was refused or has been
 * released.
 */

import type {
  Backend,
  Claim,
  Grant,
  Hold,
  Refusal,
  Verdict,
} from "../../core/backend/backend.ts";
import { LockBackendError } from "../../core/common/errors.ts";
import { mapKeyOf } from "../../core/common/map_key.ts";
import { isFailure } from "./quorum.ts";

/** The votes that are still to come for one owner and key. */
interface OpenVotes {
  /** How many there are. */
  open: number;
  /** Whether to keep what they grant: not after a release or a failure. */
  isWanted: boolean;
  /** The release that is under way, if one is. */
  release?: OpenRelease | undefined;
}

/** What a server answers to a claim. */
type Answer = Grant | Refusal | LockBackendError;

type FollowUp = (verdict: Verdict | LockBackendError) => void;

/** A release that is under way while votes are still to come. */
export interface OpenRelease {
  /** What each server has answered to it so far. */
  readonly verdicts: (Verdict | LockBackendError | undefined)[];
  /** By server: gives back what its answer leaves of a vote that came meanwhile. */
  readonly followUps: FollowUp[][];
}

/** The votes still to come from `members`, for all their locks. */
export class Votes {
  readonly #members: readonly Backend[];
  /** By owner and key. Empty while no server owes an answer. */
  readonly #open = new Map<string, OpenVotes>();

  /** For the servers of one quorum. */
  constructor(members: readonly Backend[]) {
    this.#members = members;
  }

  /** Expects so many more answers for the owner and key of `hold`. */
  expect({ key, owner }: Hold, answers: number): OpenVotes {
    const name = mapKeyOf(owner, key);
    const votes = this.#open.get(name) ?? { open: 0, isWanted: true };
    this.#open.set(name, votes);
    votes.open += answers;
    return votes;
  }

  /** Expects the votes of all servers for a new hold, whose owner may have had one before. */
  begin(claim: Claim): OpenVotes {
    const votes = this.expect(claim, this.#members.length);
    votes.isWanted = true;
    votes.release = undefined;
    return votes;
  }

  /** Counts one answer that has come. */
  settle({ key, owner }: Hold, votes: OpenVotes): void {
    if (--votes.open === 0) this.#open.delete(mapKeyOf(owner, key));
  }

  /** Takes the answer of a server to `claim`, and gives back a late vote. */
  receive(claim: Claim, votes: OpenVotes, answer: Answer, index: number): void {
    if (!votes.isWanted && mayBeGranted(answer)) {
      const { release } = votes;
      // Usually the release arrives right behind the claim, and frees it. But a
      // client with several connections, or one that resends commands, may have
      // the claim done after the release.
      const isBehind = release && release.verdicts[index] === undefined;
      if (isBehind) this.#followUp(claim, release, index);
      else this.#members[index].discard(claim);
    }
    this.settle(claim, votes);
  }

  /** Leaves a late vote to `release`, and gives back what that does not free. */
  #followUp(claim: Claim, release: OpenRelease, index: number): void {
    const votes = this.expect(claim, 1);
    (release.followUps[index] ??= []).push((verdict) => {
      this.settle(claim, votes);
      // Its owner has asked again, or the release cleans up after its failure.
      if (votes.isWanted || isFailure(verdict)) return;
      if (verdict !== "done") this.#members[index].discard(claim);
    });
  }

  /** Gives back what is granted for `hold` from here on. */
  refuse({ key, owner }: Hold, release?: OpenRelease): void {
    const votes = this.#open.get(mapKeyOf(owner, key));
    if (votes === undefined) return;
    votes.isWanted = false;
    votes.release = release;
  }

  /**
   * Claims the lock anew on a server that lacks it, after a majority has confirmed
   * it: the server was down, or lost its data. So the lock can survive the loss of
   * another server. The known end of the lease stays as it is.
   */
  reclaim(claim: Claim, { isWanted }: OpenVotes, index: number): void {
    if (!isWanted) return;
    const votes = this.expect(claim, 1);
    this.#members[index].tryAcquire({ ...claim, isVote: true })
      .catch(() => new LockBackendError(claim.key, ""))
      .then((answer) => this.receive(claim, votes, answer, index));
  }
}

/** Whether the server may have granted the lock, as far as its answer tells. */
export function mayBeGranted(answer: Answer): boolean {
  return isFailure(answer) ? answer.reply === undefined : answer.granted;
}
