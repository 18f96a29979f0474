/**
 * Remembers the most recent queue requests of this process that were released, withdrawn or
 * replaced.
 */

import type { QueueEntry } from "./queue_entry.ts";

/**
 * How many requests to remember. A failover only brings back the requests that finished in the
 * short period that the new primary missed.
 */
const MAX_REMEMBERED = 1_000;

/** A finished request and its key. */
interface FinishedRequest {
  readonly key: string;
  readonly entry: QueueEntry;
}

/**
 * Remembers finished requests. After a failover or a restart, the server may have forgotten that a
 * request finished, and grant it the lock. Without this record, nobody would release that lock.
 */
export class FinishedRequests {
  /** A ring buffer, because a busy map would keep much more memory alive. */
  readonly #ringBuffer: FinishedRequest[] = [];
  #addedCount = 0;

  /** Remembers a request that was released, withdrawn or replaced. */
  addUnlessPlainAttempt(key: string, entry: QueueEntry): void {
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
    // In a Cluster, each notification arrives several times, and a copy may arrive after we have
    // released the lock.
    return found?.entry.notifiedServerTime === serverTime ? undefined : found;
  }
}
