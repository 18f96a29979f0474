/**
 * Remembers the most recent queue requests of this process that were released, withdrawn or
 * replaced.
 */

import type { QueueEntry } from "./queue_entry.ts";

/**
 * How many finished requests to remember. We only need the recent ones, because after a failover,
 * the new primary has only missed the releases and withdrawals of a short period.
 */
const MAX_REMEMBERED = 1_000;

/** A finished request and its key. */
interface FinishedRequest {
  readonly key: string;
  readonly entry: QueueEntry;
}

/**
 * Remembers the queue requests that we have released, withdrawn or replaced. After a failover or a
 * restart, such a request may be back in the server's queue, and be granted the lock. We have to
 * recognize that grant, or nobody would release the lock.
 */
export class FinishedRequests {
  /** This is a ring buffer, because a `Map` that changes often would use much more memory. */
  readonly #ringBuffer: FinishedRequest[] = [];
  #addedCount = 0;

  /** Remembers a request that was released, withdrawn or replaced. */
  addIfEverQueued(key: string, entry: QueueEntry): void {
    // A plain attempt never entered the server's queue, so the server can't grant it the lock
    // later.
    if (!entry.isPlainAttempt) {
      this.#ringBuffer[this.#addedCount++ % MAX_REMEMBERED] = { key, entry };
    }
  }

  /**
   * Call this when the server notifies us of a grant to `owner`. Returns that owner's finished
   * request, or `undefined` if there is none or if the request already got the notification with
   * this `serverTime`.
   */
  findUnlessAlreadyNotified(
    owner: string,
    serverTime: number,
  ): FinishedRequest | undefined {
    const found = this.#ringBuffer.find(({ entry }) => entry.owner === owner);
    // In a Cluster, each notification arrives several times. A duplicate may arrive after we have
    // released the lock, and must not be mistaken for a new grant.
    return found?.entry.notifiedServerTime === serverTime ? undefined : found;
  }
}
