/**
 * Remembers recent releases, which the next server may have missed after a failover or restart.
 *
 * After a failover, the former primary keeps replying for a few seconds, and the new primary never
 * sees the releases sent to it. A server that restarts from an older snapshot also misses releases.
 * `leftovers.ts` then releases those locks again.
 */

import type { Claim, Hold } from "../../../core/backend/backend.ts";
import { mapKeyOf } from "../../../core/backend/map_key.ts";
import { leaseIn } from "../../../core/common/owner_lease.ts";
import { systemClock } from "../../../core/util/clock.ts";

/**
 * How long a former primary may keep replying. Sentinel demotes it after 10 s. We remember a
 * release for this long, or for the lock's lease if that is longer, because a failover can take
 * more time.
 */
const MISSED_MS = 15_000;
/** The most releases, former owners and reused owners to remember, each. */
const MOST = 3_000;

/** A finished hold, with its longest lease if that is known. */
export type Ended = Hold & Partial<Claim>;

/** The recent releases of one client. */
export class MissedReleases {
  /**
   * A ring buffer, because a map with constant inserts and deletes would retain far more memory.
   */
  readonly #last: (Claim & { readonly at: number })[] = [];
  #count = 0;
  /** The former owner of each hold whose owner this client has changed. */
  readonly #former = new Map<string, string>();
  /** The holds whose generated owner a caller has passed in again as a custom owner. */
  readonly #reused = new Set<string>();

  /**
   * Records that a hold is over, and with it the hold of its former owner.
   *
   * @returns The hold of the former owner, if there was one.
   */
  add({ key, owner, ttlMs = 0 }: Ended): Claim | undefined {
    const at = systemClock.now();
    this.#last[this.#count++ % MOST] = { key, owner, ttlMs, at };
    if (this.#former.size === 0) return undefined;
    const former = this.#former.get(mapKeyOf({ key, owner }));
    if (former === undefined) return undefined;
    this.#former.delete(mapKeyOf({ key, owner }));
    const claim = { key, owner: former, ttlMs };
    this.add(claim);
    return claim;
  }

  /**
   * Records that the lock of `hold` now belongs to `owner`. If the next server misses this change,
   * it still has the former owner. That owner has to keep others out until the new owner has
   * finished, so it doesn't count as released yet.
   */
  rename(hold: Hold, owner: string): void {
    const [oldest] = this.#former.keys();
    if (this.#former.size >= MOST) this.#former.delete(oldest);
    this.#former.set(mapKeyOf({ key: hold.key, owner }), hold.owner);
  }

  /**
   * Records that a caller requests a lock with a custom owner, which may be one that we generated
   * earlier.
   */
  reuse({ key, owner }: Hold): void {
    if (leaseIn(owner) === undefined || this.#reused.size >= MOST) return;
    this.#reused.add(mapKeyOf({ key, owner }));
  }

  /**
   * Returns the claim with which to release a hold again, or `undefined` if its owner may hold the
   * lock again. That is possible for a custom owner, and for any owner once there are too many
   * reused owners to track.
   */
  toRepeat({ key, owner, ttlMs = 0 }: Ended): Claim | undefined {
    const lease = leaseIn(owner);
    const mayBeReused = this.#reused.size >= MOST ||
      this.#reused.has(mapKeyOf({ key, owner }));
    if (lease === undefined || mayBeReused) return undefined;
    return { key, owner, ttlMs: Math.max(ttlMs, lease.leaseMs) };
  }

  /** Returns the finished holds that a server may still have, newest first. */
  recent(): Claim[] {
    const now = systemClock.now();
    return [...this.#last].sort((a, b) => b.at - a.at).flatMap((ended) => {
      const claim = this.toRepeat(ended);
      if (claim === undefined) return [];
      return now - ended.at <= Math.max(MISSED_MS, claim.ttlMs) ? claim : [];
    });
  }
}
