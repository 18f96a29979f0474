/**
 * Remembers the last releases, as the next server may have missed them.
 *
 * After a failover, the former primary answers for some more seconds, and the next one
 * misses what is released there. So does a server that restarts from an older snapshot.
 * `leftovers.ts` then releases those locks again.
 */

import type { Claim, Hold } from "../../../core/backend/backend.ts";
import { mapKeyOf } from "../../../core/common/map_key.ts";
import { leaseIn } from "../../../core/common/owner_lease.ts";
import { systemClock } from "../../../core/util/clock.ts";

/**
 * For how long a former primary may answer: Sentinel changes its role after 10 s. A release
 * counts for so long, or for the lease of its lock, as a failover may take longer.
 */
const MISSED_MS = 15_000;
/** How many releases to remember, and how many owners of each other kind. */
const MOST = 3_000;

/** A hold that is over, with its longest lease if that is known. */
export type Ended = Hold & Partial<Claim>;

/** The last releases of one client. */
export class MissedReleases {
  /** A ring, as a busy map would hold on to much more. */
  readonly #last: (Claim & { readonly at: number })[] = [];
  #count = 0;
  /** The former owner of each hold that has got another one here. */
  readonly #former = new Map<string, string>();
  /** The holds whose drawn owner a caller has passed for another attempt. */
  readonly #reused = new Set<string>();

  /**
   * A hold is over, and so is that of its former owner.
   *
   * @returns The latter, if there was one.
   */
  add({ key, owner, ttlMs = 0 }: Ended): Claim | undefined {
    const at = systemClock.now();
    this.#last[this.#count++ % MOST] = { key, owner, ttlMs, at };
    if (this.#former.size === 0) return undefined;
    const former = this.#former.get(mapKeyOf(owner, key));
    if (former === undefined) return undefined;
    this.#former.delete(mapKeyOf(owner, key));
    const claim = { key, owner: former, ttlMs };
    this.add(claim);
    return claim;
  }

  /**
   * The lock of `hold` has got `owner`. If the next server misses that, it has the former one,
   * which has to keep others out for as long as the new one may be at work.
   */
  rename(hold: Hold, owner: string): void {
    const [oldest] = this.#former.keys();
    if (this.#former.size >= MOST) this.#former.delete(oldest);
    this.#former.set(mapKeyOf(owner, hold.key), hold.owner);
  }

  /** A caller asks for a lock with an owner of its choice, which may be one that was drawn. */
  reuse({ key, owner }: Hold): void {
    if (leaseIn(owner) === undefined || this.#reused.size >= MOST) return;
    this.#reused.add(mapKeyOf(owner, key));
  }

  /**
   * The claim by which to release a hold again; `undefined` if its owner may have the lock
   * again. That is so if a caller has chosen it, or if there are too many of those to tell.
   */
  toRepeat({ key, owner, ttlMs = 0 }: Ended): Claim | undefined {
    const lease = leaseIn(owner);
    const mayBeReused = this.#reused.size >= MOST ||
      this.#reused.has(mapKeyOf(owner, key));
    if (lease === undefined || mayBeReused) return undefined;
    return { key, owner, ttlMs: Math.max(ttlMs, lease.leaseMs) };
  }

  /** Those whose locks a server may still have, the last one first. */
  recent(): Claim[] {
    const now = systemClock.now();
    return [...this.#last].sort((a, b) => b.at - a.at).flatMap((ended) => {
      const claim = this.toRepeat(ended);
      if (claim === undefined) return [];
      return now - ended.at <= Math.max(MISSED_MS, claim.ttlMs) ? claim : [];
    });
  }
}
