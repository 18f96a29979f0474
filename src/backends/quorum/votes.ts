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
interface PendingVotes {
  /** How many replies are still missing. */
  missingReplies: number;
  /** Whether to keep a late vote. This is false after a release or a failed attempt. */
  isWanted: boolean;
  /** The release in progress, if there is one. */
  release?: PendingRelease | undefined;
}

/** A server's reply to a claim, or its error. */
type VoteOutcome = Grant | Refusal | LockBackendError;

type FollowUp = (verdict: Verdict | LockBackendError) => void;

/** A release that is in progress while votes are still to come. */
export interface PendingRelease {
  /** The verdict of each server that has replied so far. */
  readonly verdicts: (Verdict | LockBackendError | undefined)[];
  /** For each server, the functions that clean up late votes once its verdict has arrived. */
  readonly followUps: FollowUp[][];
}

/** Tracks the votes that are still to come from the servers of one quorum, for all its locks. */
export class VoteTracker {
  readonly #servers: readonly Backend[];
  /** The open votes by owner and key. This is empty while no reply is missing. */
  readonly #pendingByHold = new Map<string, PendingVotes>();

  constructor(servers: readonly Backend[]) {
    this.#servers = servers;
  }

  /** Expects `count` more replies for the owner and key of a hold. */
  expectReplies(hold: Hold, count: number): PendingVotes {
    const mapKey = toMapKey(hold);
    const pendingVotes = this.#pendingByHold.get(mapKey) ??
      { missingReplies: 0, isWanted: true };
    this.#pendingByHold.set(mapKey, pendingVotes);
    pendingVotes.missingReplies += count;
    return pendingVotes;
  }

  /** Expects the votes of all servers for a new hold. Its owner may have held the lock before. */
  startExpectingVotes(claim: Claim): PendingVotes {
    const pendingVotes = this.expectReplies(claim, this.#servers.length);
    pendingVotes.isWanted = true;
    pendingVotes.release = undefined;
    return pendingVotes;
  }

  /** Records that one expected reply has arrived. */
  markReplyReceived(hold: Hold, pendingVotes: PendingVotes): void {
    if (--pendingVotes.missingReplies === 0) {
      this.#pendingByHold.delete(toMapKey(hold));
    }
  }

  /** Handles a server's reply to `claim`, and releases a vote that is no longer wanted. */
  keepOrReleaseVote(
    claim: Claim,
    pendingVotes: PendingVotes,
    outcome: VoteOutcome,
    serverIndex: number,
  ): void {
    if (!pendingVotes.isWanted && mayBeGranted(outcome)) {
      const { release } = pendingVotes;
      // The release usually reaches the server right after the claim, and removes the vote. But if
      // the client has several connections or resends commands, the server may execute the claim
      // after the release.
      const isReleasePending = release &&
        release.verdicts[serverIndex] === undefined;
      if (isReleasePending) {
        this.#discardIfReleaseMissesVote(claim, release, serverIndex);
      } else this.#servers[serverIndex]!.discard(claim);
    }
    this.markReplyReceived(claim, pendingVotes);
  }

  /**
   * Waits for the server's verdict on `release`, and discards a late vote that it didn't remove.
   */
  #discardIfReleaseMissesVote(
    claim: Claim,
    release: PendingRelease,
    serverIndex: number,
  ): void {
    const pendingVotes = this.expectReplies(claim, 1);
    (release.followUps[serverIndex] ??= []).push((verdict) => {
      this.markReplyReceived(claim, pendingVotes);
      // Either the owner has requested the lock again, or the failed release cleans up by itself.
      if (pendingVotes.isWanted || isFailure(verdict)) return;
      if (verdict !== "done") this.#servers[serverIndex]!.discard(claim);
    });
  }

  /** Marks any further votes for a hold as unwanted, so that they are released when they arrive. */
  markLateVotesUnwanted(hold: Hold, release?: PendingRelease): void {
    const pendingVotes = this.#pendingByHold.get(toMapKey(hold));
    if (pendingVotes === undefined) return;
    pendingVotes.isWanted = false;
    pendingVotes.release = release;
  }

  /**
   * Acquires the lock again on a server that lacks it because it was down or lost its data. Called
   * after a majority has confirmed the lock, so that the lock can survive the loss of another
   * server. This doesn't change the known end of the lease.
   */
  reacquireInBackground(
    claim: Claim,
    { isWanted }: PendingVotes,
    serverIndex: number,
  ): void {
    if (!isWanted) return;
    const pendingVotes = this.expectReplies(claim, 1);
    this.#servers[serverIndex]!.tryAcquire({ ...claim, isVote: true })
      .catch(() => new LockBackendError(claim.key, ""))
      .then((outcome) =>
        this.keepOrReleaseVote(claim, pendingVotes, outcome, serverIndex)
      );
  }
}

/** Whether the server granted the lock, or may have granted it without replying. */
export function mayBeGranted(outcome: VoteOutcome): boolean {
  return isFailure(outcome) ? outcome.reply === undefined : outcome.granted;
}
