/**
 * Handles late votes. A vote is one server's reply to an attempt to acquire a lock, and it is late
 * if it arrives after the quorum has decided the attempt.
 *
 * A late grant is kept if the lock is held. It is released if the attempt failed, or if the lock
 * has been released since.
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
import { joinOwnerAndKey } from "../../core/backend/map_key.ts";
import { isFailure } from "./quorum.ts";

/** The replies that servers still owe us for one key and owner. */
interface PendingVotes {
  /** How many replies are still missing. */
  missingReplies: number;
  /** Whether to keep a late grant. This is false after a release or a failed attempt. */
  isWanted: boolean;
  /** The release of this lock that is in progress, if there is one. */
  release?: PendingRelease | undefined;
}

/** A server's reply to a claim, or its error. */
type VoteOutcome = Grant | Refusal | LockBackendError;

type FollowUp = (verdict: Verdict | LockBackendError) => void;

/** A release that is in progress while some servers have not yet replied to the attempt. */
export interface PendingRelease {
  /** Each server's reply to the release, or its error, if either has arrived. */
  readonly verdicts: (Verdict | LockBackendError | undefined)[];
  /**
   * For each server, the functions to call when it replies to the release. They release the lock
   * again if that server may have granted it only after executing the release.
   */
  readonly followUps: FollowUp[][];
}

/**
 * Tracks the replies that the servers of one quorum still owe us, for all of its locks, and
 * releases a lock that a slow server grants after we have stopped wanting it.
 */
export class VoteTracker {
  readonly #servers: readonly Backend[];
  /** The pending votes by key and owner. This is empty while no reply is missing. */
  readonly #pendingByHold = new Map<string, PendingVotes>();

  constructor(servers: readonly Backend[]) {
    this.#servers = servers;
  }

  /** Records that `count` more replies are to come for the key and owner of `hold`. */
  addExpectedReplies(hold: Hold, count: number): PendingVotes {
    const mapKey = joinOwnerAndKey(hold);
    const pendingVotes = this.#pendingByHold.get(mapKey) ??
      { missingReplies: 0, isWanted: true };
    this.#pendingByHold.set(mapKey, pendingVotes);
    pendingVotes.missingReplies += count;
    return pendingVotes;
  }

  /**
   * Records that every server is about to be asked for the lock, and will owe us a reply. If the
   * same owner has released this lock before, late grants may still be marked as unwanted. This
   * method removes that mark, or the new grants would be released as they arrive.
   */
  startExpectingVotes(claim: Claim): PendingVotes {
    const pendingVotes = this.addExpectedReplies(claim, this.#servers.length);
    pendingVotes.isWanted = true;
    pendingVotes.release = undefined;
    return pendingVotes;
  }

  /** Records that one expected reply has arrived. */
  markReplyReceived(hold: Hold, pendingVotes: PendingVotes): void {
    if (--pendingVotes.missingReplies === 0) {
      this.#pendingByHold.delete(joinOwnerAndKey(hold));
    }
  }

  /**
   * Handles one server's reply to an attempt. If the server may have granted the lock, but the
   * attempt has failed or the lock has been released since, the lock is removed from that server.
   */
  releaseVoteIfUnwanted(
    claim: Claim,
    pendingVotes: PendingVotes,
    outcome: VoteOutcome,
    serverIndex: number,
  ): void {
    if (!pendingVotes.isWanted && mayBeGranted(outcome)) {
      const { release } = pendingVotes;
      // A release usually reaches the server right after the attempt, and removes this grant. But
      // if the client has several connections or resends commands, the server may execute the
      // attempt after the release. So if a release is in flight, wait for its reply, which shows
      // whether a second release is needed.
      const isReleasePending = release &&
        release.verdicts[serverIndex] === undefined;
      if (isReleasePending) {
        this.#releaseAgainIfGrantSurvives(claim, release, serverIndex);
      } else this.#servers[serverIndex]!.discard(claim);
    }
    this.markReplyReceived(claim, pendingVotes);
  }

  /**
   * Waits for one server's reply to `release`. If the release didn't find the lock there, the
   * server may have granted the lock only afterwards. We then send that server another release in
   * the background.
   */
  #releaseAgainIfGrantSurvives(
    claim: Claim,
    release: PendingRelease,
    serverIndex: number,
  ): void {
    const pendingVotes = this.addExpectedReplies(claim, 1);
    (release.followUps[serverIndex] ??= []).push((verdict) => {
      this.markReplyReceived(claim, pendingVotes);
      // Do nothing if the owner has requested the lock again, because it then needs the grant. Do
      // nothing if the release failed either, because a failed release is already retried in the
      // background.
      if (pendingVotes.isWanted || isFailure(verdict)) return;
      if (verdict !== "done") this.#servers[serverIndex]!.discard(claim);
    });
  }

  /**
   * Records that this owner doesn't want the lock any more, so that a grant from a slow server is
   * released when it arrives.
   */
  markLateVotesUnwanted(hold: Hold, release?: PendingRelease): void {
    const pendingVotes = this.#pendingByHold.get(joinOwnerAndKey(hold));
    if (pendingVotes === undefined) return;
    pendingVotes.isWanted = false;
    pendingVotes.release = release;
  }

  /**
   * Acquires the lock again on one server, so that the lock can survive the loss of another server.
   * A server lacks the lock if it was down or has lost its data. Call this only after a majority
   * has extended the lock. The new grant doesn't move the time at which the holder expects its
   * lease to end.
   */
  reacquireInBackground(
    claim: Claim,
    { isWanted }: PendingVotes,
    serverIndex: number,
  ): void {
    if (!isWanted) return;
    const pendingVotes = this.addExpectedReplies(claim, 1);
    this.#servers[serverIndex]!.tryAcquire({ ...claim, isVote: true })
      .catch(() => new LockBackendError(claim.key, ""))
      .then((outcome) =>
        this.releaseVoteIfUnwanted(
          claim,
          pendingVotes,
          outcome,
          serverIndex,
        )
      );
  }
}

/** Whether the server granted the lock, or may have granted it although we got no reply. */
export function mayBeGranted(outcome: VoteOutcome): boolean {
  return isFailure(outcome) ? outcome.reply === undefined : outcome.granted;
}
