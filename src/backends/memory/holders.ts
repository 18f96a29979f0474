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

/** When the first and the last lease end. */
interface Ends {
  readonly first: number;
  readonly last: number;
}

/** The holders by owner, in the order of their grants. */
export class Holders extends Map<string, StoredHolder> {
  /** No lease ends before this time. */
  #safeUntil = Infinity;
  /** Caches `ends` until the next change. */
  #ends: Ends | undefined;

  override set(owner: string, holder: StoredHolder): this {
    this.#safeUntil = Math.min(this.#safeUntil, holder.expiresAt);
    this.#ends = undefined;
    return super.set(owner, holder);
  }

  override delete(owner: string): boolean {
    const wasThere = super.delete(owner);
    if (wasThere) this.#ends = undefined;
    return wasThere;
  }

  /** Sets the end of the lease of `owner`, who must be a holder. */
  setEnd(owner: string, expiresAt: number): void {
    this.set(owner, { ...this.get(owner)!, expiresAt });
  }

  /** Passes the hold of `from` to `to`, if there is one. */
  rename(from: string, to: string): void {
    const holder = this.get(from);
    if (this.delete(from)) this.set(to, holder!);
  }

  /** Removes the holders whose leases have expired. */
  expire(now: number): void {
    if (now < this.#safeUntil) return;
    for (const [owner, { expiresAt }] of this) {
      if (expiresAt <= now) this.delete(owner);
    }
    this.#safeUntil = this.ends.first;
  }

  get ends(): Ends {
    if (this.#ends !== undefined) return this.#ends;
    let [first, last] = [Infinity, -Infinity];
    for (const { expiresAt } of this.values()) {
      first = Math.min(first, expiresAt);
      last = Math.max(last, expiresAt);
    }
    return this.#ends = { first, last };
  }

  /** Whether the lock has an exclusive holder. */
  get isExclusive(): boolean {
    return this.size === 1 && permitsOf([...this.keys()][0]!) === 0;
  }
}
