/**
 * Gives waiters a little extra time when a lock is in so much demand that nobody would get it.
 *
 * If calls arrive faster than the lock can be passed on, the server's queue grows until the first
 * waiter is always about to give up. The server grants the lock to that waiter, but the waiter has
 * already sent its withdrawal. The withdrawal passes the lock to the next waiter, which is about to
 * give up too, and so on.
 *
 * Letting everyone wait longer by the same time would change nothing. So each waiter gets a random
 * extra time from an exponential distribution. However long the first waiter has already waited, it
 * is then likely to stay for another round trip.
 */

import type { LocalQueue } from "./local_queues.ts";
import type { QueueEntry } from "./queue_entry.ts";

/** How long to remember a grant that arrived after its waiter had given up. */
const REMEMBERED_MS = 5_000;
/**
 * The mean extra wait, as a multiple of the round-trip time. With a mean of N round trips, about
 * one grant in N still arrives after its waiter has given up.
 */
const MEAN_ROUND_TRIPS = 4;

/** A grant that arrived after its waiter had given up. We keep only the latest for each key. */
interface LateGrant {
  readonly owner: string;
  readonly forgetAt: number;
  /** Whether an earlier grant was also too late. A single late grant is just chance. */
  readonly isRepeated: boolean;
}

/**
 * Detects when the server keeps granting a lock to waiters that have just given up, and then gives
 * the next waiters for that key some extra time.
 */
export class ExtraWait {
  /** How long the last reply to a waiter took, in milliseconds. */
  roundTripMs = 0;
  /** The last late grant for each key, oldest first. */
  readonly #lateGrants = new Map<string, LateGrant>();
  readonly #random: () => number;

  constructor(random: () => number) {
    this.#random = random;
  }

  /**
   * Call this when the server grants the lock to `entry`. If we had already withdrawn that request
   * without ever using the lock, this records the grant as late. Otherwise it does nothing.
   */
  recordGrantIfAlreadyWithdrawn(
    key: string,
    entry: QueueEntry,
    now: number,
  ): void {
    const { owner, state, requests } = entry;
    if (state !== "over" || requests.releaseReply !== undefined) return;
    for (const [otherKey, { forgetAt }] of this.#lateGrants) {
      if (forgetAt > now) break;
      this.#lateGrants.delete(otherKey);
    }
    if (this.#lateGrants.get(key)?.owner === owner) return;
    const isRepeated = this.#lateGrants.delete(key);
    this.#lateGrants.set(key, {
      owner,
      forgetAt: now + REMEMBERED_MS,
      isRepeated,
    });
  }

  /**
   * Gives a random extra time to each waiter whose deadline has passed, but only once. It does
   * nothing unless several recent grants for the key have arrived too late.
   */
  extendDeadlinesAfterLateGrants(
    { key, waiters }: LocalQueue,
    now: number,
  ): void {
    const lateGrant = this.#lateGrants.get(key);
    if (!lateGrant?.isRepeated || lateGrant.forgetAt <= now) return;
    const idealMeanMs = MEAN_ROUND_TRIPS * Math.max(1, this.roundTripMs);
    for (const waiter of waiters) {
      if (waiter.deadline > now || waiter.hasExtraWait) continue;
      // Cap the extra wait, so that the call still finishes within its overall time limit.
      const maxMs = Math.min(waiter.waitMs, waiter.replyMs / 4);
      // Keep the mean well below `maxMs`, so that few waiters reach that cap. The extra times only
      // help if they differ, and capped waiters would all get the same.
      const meanMs = Math.min(idealMeanMs, maxMs / 4);
      const extraMs = -Math.log(1 - this.#random()) * meanMs;
      waiter.deadline += Math.min(extraMs, maxMs);
      waiter.hasExtraWait = true;
    }
  }
}
