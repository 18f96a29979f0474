/**
 * Keeps a command that shortens a lease from undoing a later extension.
 *
 * Such a command applies only while the lease has the end that was read before. It may
 * arrive late, or again. So that end is remembered, and no later command leaves the lease
 * with it.
 */

import type { Hold } from "../../../core/backend/backend.ts";
import { mapKeyOf } from "../../../core/common/map_key.ts";
import type { RedisAdapter } from "../clients/adapter.ts";
import { APART_MS } from "../scripts/leases.ts";

/** How many holds to remember, and how many ends of each. */
const MOST_HOLDS = 10_000;
const MOST_ENDS = 32;

/** The changes to the lease of one hold. */
export class Shortenings {
  #changes = 0;
  /** By the server's clock, the newest last. */
  #formerEnds: readonly number[] = [];

  /** The ends that a command was sent to shorten, ascending. */
  get formerEnds(): number[] {
    return [...this.#formerEnds].sort((a, b) => a - b);
  }

  /**
   * A change begins, or a new hold of the same owner.
   *
   * @returns Tells whether it is still the last. Otherwise it must not shorten the lease.
   */
  begin(): () => boolean {
    const change = ++this.#changes;
    return () => change === this.#changes;
  }

  /** A command is about to shorten the lease if it ends at `endsAt`. */
  add(endsAt: number): void {
    this.#formerEnds = [...this.#formerEnds, endsAt].slice(-MOST_ENDS);
  }

  /** `endsAt`, or a few milliseconds later if it is a former end. */
  apart(endsAt: number): number {
    return this.formerEnds.reduce(
      (at, former) => Math.abs(at - former) < APART_MS ? former + APART_MS : at,
      endsAt,
    );
  }
}

/** By owner and key, the last used last. */
const all = new WeakMap<RedisAdapter, Map<string, Shortenings>>();

/** Those of `hold`, if there were any. */
export function findShortenings(
  redis: RedisAdapter,
  { key, owner }: Hold,
): Shortenings | undefined {
  return all.get(redis)?.get(mapKeyOf(owner, key));
}

/** Those of `hold`, which is about to have one. */
export function shorteningsOf(
  redis: RedisAdapter,
  { key, owner }: Hold,
): Shortenings {
  const holds = all.get(redis) ?? new Map<string, Shortenings>();
  const shortenings = holds.get(mapKeyOf(owner, key)) ?? new Shortenings();
  holds.delete(mapKeyOf(owner, key));
  all.set(redis, holds.set(mapKeyOf(owner, key), shortenings));
  const [oldest] = holds.keys();
  if (holds.size > MOST_HOLDS) holds.delete(oldest);
  return shortenings;
}
