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
import { toMapKey } from "../../core/backend/map_key.ts";
import { isFailure } from "./quorum.ts";

/** The votes that are still to come for one owner and key. */
interface OpenVotes {
  /** How many replies are still missing. */
  open: number;
  /** Whether to keep a late vote. This is false after a release or a failed attempt. */
  isWanted: boolean;
  /** The release in progress, if there is one. */
  release?: OpenRelease | undefined;
}

/** A server's reply to a claim, or its error. */
type VoteOutcome = Grant | Refusal | LockBackendError;

type FollowUp = (verdict: Verdict | LockBackendError) => void;

/** A release that is in progress while votes are still to come. */
export interface OpenRelease {
  /** The verdict of each server that has replied so far. */
  readonly verdicts: (Verdict | LockBackendError | undefined)[];
  /** For each server, the functions that clean up late votes once its verdict has arrived. */
  readonly followUps: FollowUp[][];
}

/** Tracks the votes that are still to come from the servers of one quorum, for all its locks. */
export class Votes {
  readonly #servers: readonly Backend[];
  /** The open votes by owner and key. This is empty while no reply is missing. */
  readonly #open = new Map<string, OpenVotes>();

  constructor(servers: readonly Backend[]) {
    this.#servers = servers;
  }

  /** Expects `count` more replies for the owner and key of a hold. */
  expect(hold: Hold, count: number): OpenVotes {
    const name = toMapKey(hold);
    const votes = this.#open.get(name) ?? { open: 0, isWanted: true };
    this.#open.set(name, votes);
    votes.open += count;
    return votes;
  }

  /** Expects the votes of all servers for a new hold. Its owner may have held the lock before. */
  begin(claim: Claim): OpenVotes {
    const votes = this.expect(claim, this.#servers.length);
    votes.isWanted = true;
    votes.release = undefined;
    return votes;
  }

  /** Records that one expected reply has arrived. */
  settle(hold: Hold, votes: OpenVotes): void {
    if (--votes.open === 0) this.#open.delete(toMapKey(hold));
  }

  /** Handles a server's reply to `claim`, and releases a vote that is no longer wanted. */
  receive(
    claim: Claim,
    votes: OpenVotes,
    outcome: VoteOutcome,
    index: number,
  ): void {
    if (!votes.isWanted && mayBeGranted(outcome)) {
      const { release } = votes;
      // The release usually reaches the server right after the claim, and removes the vote. But if
      // the client has several connections or resends commands, the server may execute the claim
      // after the release.
      const isBehind = release && release.verdicts[index] === undefined;
      if (isBehind) this.#followUp(claim, release, index);
      else this.#servers[index]!.discard(claim);
    }
    this.settle(claim, votes);
  }

  /**
   * Waits for the server's verdict on `release`, and discards a late vote that it didn't remove.
   */
  #followUp(claim: Claim, release: OpenRelease, index: number): void {
    const votes = this.expect(claim, 1);
    (release.followUps[index] ??= []).push((verdict) => {
      this.settle(claim, votes);
      // Either the owner has requested the lock again, or the failed release cleans up by itself.
      if (votes.isWanted || isFailure(verdict)) return;
      if (verdict !== "done") this.#servers[index]!.discard(claim);
    });
  }

  /** Marks any further votes for a hold as unwanted, so that they are released when they arrive. */
  refuse(hold: Hold, release?: OpenRelease): void {
    const votes = this.#open.get(toMapKey(hold));
    if (votes === undefined) return;
    votes.isWanted = false;
    votes.release = release;
  }

  /**
   * Acquires the lock again on a server that lacks it because it was down or lost its data. Called
   * after a majority has confirmed the lock, so that the lock can survive the loss of another
   * server. This doesn't change the known end of the lease.
   */
  reclaim(claim: Claim, { isWanted }: OpenVotes, index: number): void {
    if (!isWanted) return;
    const votes = this.expect(claim, 1);
    this.#servers[index]!.tryAcquire({ ...claim, isVote: true })
      .catch(() => new LockBackendError(claim.key, ""))
      .then((outcome) => this.receive(claim, votes, outcome, index));
  }
}

/** Whether the server granted the lock, or may have granted it without replying. */
export function mayBeGranted(outcome: VoteOutcome): boolean {
  return isFailure(outcome) ? outcome.reply === undefined : outcome.granted;
}
