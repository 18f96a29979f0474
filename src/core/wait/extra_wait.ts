/**
 * Keeps a lock in use when calls for it arrive faster than it can be passed on.
 *
 * The queue then grows until the first waiter is always about to give up. Its grant crosses its
 * withdrawal, which passes the lock to the next waiter, who is about to give up too. Letting
 * everyone wait longer by the same time would change nothing. So each waiter gets a random extra
 * time from an exponential distribution: however long the first waiter has already waited, it is
 * then likely to stay for another round trip.
 */

import type { LocalQueue } from "./local_queues.ts";
import type { QueueEntry } from "./queue_entry.ts";

/** How long to remember a grant that arrived too late. */
const REMEMBERED_MS = 5_000;
/** The mean extra wait, in round trips. About one in this many grants then goes unused. */
const MEAN_ROUND_TRIPS = 4;

/** The last grant for a key that arrived too late. */
interface LateGrant {
  readonly owner: string;
  readonly forgetAt: number;
  /** Whether an earlier grant was also too late. A single late grant is just chance. */
  readonly isRepeated: boolean;
}

/** Tracks the keys whose grants arrive too late for the waiters of this process. */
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
   * Records a grant to `entry` as too late, if the entry was withdrawn without holding the lock.
   */
  recordGrantIfTooLate(key: string, entry: QueueEntry, now: number): void {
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
   * Postpones the deadlines that are due, once each, if grants for `key` keep arriving too late.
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
      // The extra wait has to fit within the call's time limit.
      const maxMs = Math.min(waiter.waitMs, waiter.replyMs / 4);
      // Keep the mean well below that cap, because all waiters that reach it get the same time.
      const meanMs = Math.min(idealMeanMs, maxMs / 4);
      const extraMs = -Math.log(1 - this.#random()) * meanMs;
      waiter.deadline += Math.min(extraMs, maxMs);
      waiter.hasExtraWait = true;
    }
  }
}
