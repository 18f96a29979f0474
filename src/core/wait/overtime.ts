/**
 * Keeps a lock in use that is wanted more often than it can be passed on.
 *
 * Its queue then grows until the first waiter is always about to give up. The grant crosses its
 * withdrawal, which passes the lock to the next one, who is about to give up, too. A longer wait
 * for all would change nothing. So each waits longer by a time that is drawn from an exponential
 * distribution: however long the first has waited, it is then likely to outlast a round trip.
 */

import type { CallerQueue } from "./caller_queues.ts";
import type { QueueEntry } from "./queue_entry.ts";

/** For how long a grant counts that came too late. */
const REMEMBERED_MS = 5_000;
/** The mean of the further wait, in round trips. About one in so many grants stays unused. */
const ROUND_TRIPS = 4;

/** The last grant of a key that came too late. */
interface Missed {
  readonly owner: string;
  readonly until: number;
  /** Whether there was one before it. A single one is chance. */
  readonly isRepeated: boolean;
}

/** The keys whose grants come too late for the waiters of this process. */
export class Overtime {
  /** How long the last answer to a waiter took, in milliseconds. */
  roundTripMs = 0;
  /** The oldest comes first. */
  readonly #missed = new Map<string, Missed>();
  readonly #random: () => number;

  constructor(random: () => number) {
    this.#random = random;
  }

  /** Takes note of a grant to `entry`, if that was over by then without having had the lock. */
  noteGrant(key: string, entry: QueueEntry, now: number): void {
    const { owner, state, releasing } = entry;
    if (state !== "over" || releasing !== undefined) return;
    for (const [other, { until }] of this.#missed) {
      if (until > now) break;
      this.#missed.delete(other);
    }
    if (this.#missed.get(key)?.owner === owner) return;
    const isRepeated = this.#missed.delete(key);
    this.#missed.set(key, { owner, until: now + REMEMBERED_MS, isRepeated });
  }

  /** Postpones each deadline that is reached `now` once, if grants of `key` keep coming too late. */
  allow({ key, waiters }: CallerQueue, now: number): void {
    const missed = this.#missed.get(key);
    if (!missed?.isRepeated || missed.until <= now) return;
    const wantedMs = ROUND_TRIPS * Math.max(1, this.roundTripMs);
    for (const waiter of waiters) {
      if (waiter.deadline > now || waiter.hasOvertime) continue;
      // The time limit of the call has to leave room for that.
      const mostMs = Math.min(waiter.waitMs, waiter.answerMs / 4);
      // Well below that limit, as all who reach it get the same time.
      const meanMs = Math.min(wantedMs, mostMs / 4);
      const drawnMs = -Math.log(1 - this.#random()) * meanMs;
      waiter.deadline += Math.min(drawnMs, mostMs);
      waiter.hasOvertime = true;
    }
  }
}
