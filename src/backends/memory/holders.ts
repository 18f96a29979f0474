/**
 * Stores the holders of one lock in `memory()`, so that most operations need not visit them all.
 */

import { permitsOf } from "../../core/common/owners.ts";

/** One holder of a lock. */
export interface StoredHolder {
  readonly since: number;
  readonly expiresAt: number;
  /** The token that was issued when the queue granted the lock. */
  readonly fencingToken?: number | undefined;
}

/** The earliest and the latest expiry among the leases of a lock's holders. */
interface LeaseEnds {
  readonly first: number;
  readonly last: number;
}

/** The holders by owner, in the order of their grants. */
export class Holders extends Map<string, StoredHolder> {
  /** No lease ends before this time. */
  #noExpiryBefore = Infinity;
  /** Caches `leaseEnds` until the next change. */
  #leaseEnds: LeaseEnds | undefined;

  override set(owner: string, holder: StoredHolder): this {
    this.#noExpiryBefore = Math.min(this.#noExpiryBefore, holder.expiresAt);
    this.#leaseEnds = undefined;
    return super.set(owner, holder);
  }

  override delete(owner: string): boolean {
    const wasThere = super.delete(owner);
    if (wasThere) this.#leaseEnds = undefined;
    return wasThere;
  }

  /** Sets the end of the lease of `owner`, who must be a holder. */
  setLeaseEnd(owner: string, expiresAt: number): void {
    this.set(owner, { ...this.get(owner)!, expiresAt });
  }

  /** Replaces the holder `oldOwner` with `newOwner`. Does nothing if `oldOwner` is not a holder. */
  changeOwner(oldOwner: string, newOwner: string): void {
    const holder = this.get(oldOwner);
    if (this.delete(oldOwner)) this.set(newOwner, holder!);
  }

  /** Removes the holders whose leases have expired. */
  removeExpired(now: number): void {
    if (now < this.#noExpiryBefore) return;
    for (const [owner, { expiresAt }] of this) {
      if (expiresAt <= now) this.delete(owner);
    }
    this.#noExpiryBefore = this.leaseEnds.first;
  }

  get leaseEnds(): LeaseEnds {
    if (this.#leaseEnds !== undefined) return this.#leaseEnds;
    let [first, last] = [Infinity, -Infinity];
    for (const { expiresAt } of this.values()) {
      first = Math.min(first, expiresAt);
      last = Math.max(last, expiresAt);
    }
    return this.#leaseEnds = { first, last };
  }

  /** Whether the lock has an exclusive holder. */
  get isExclusive(): boolean {
    return this.size === 1 && permitsOf([...this.keys()][0]!) === 0;
  }
}
