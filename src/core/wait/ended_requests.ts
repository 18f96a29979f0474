/** The last requests of this process that are over. */

import type { QueueEntry } from "./queue_entry.ts";

/**
 * How many to remember. After a failover those can come back that ended while the new
 * primary missed its data: a moment's worth.
 */
const MOST = 1_000;

/** A request that is over, and the key that it was for. */
interface Ended {
  readonly key: string;
  readonly entry: QueueEntry;
}

/**
 * Remembers requests that are over. After a failover or a restart the server may have
 * forgotten their end, and grant one of them the lock. Nobody would release it then.
 */
export class EndedRequests {
  /** A ring, as a busy map would hold on to much more. */
  readonly #all: Ended[] = [];
  #count = 0;

  /** Remembers a request that was released, withdrawn or replaced. */
  add(key: string, entry: QueueEntry): void {
    // A plain attempt was in no queue.
    if (!entry.isPlain) this.#all[this.#count++ % MOST] = { key, entry };
  }

  /** The request of `owner`, if it is over and its grant at `serverTime` is news. */
  find(owner: string, serverTime: number): Ended | undefined {
    const found = this.#all.find(({ entry }) => entry.owner === owner);
    // In a Cluster each notification comes several times, also after a short hold.
    return found?.entry.notifiedAt === serverTime ? undefined : found;
  }
}
