/**
 * Keeps the attempts of a custom owner behind its releases. A release takes two commands if the lock
 * has waiters. An attempt between them would find its own owner, succeed, and then lose the lock.
 */

import type { Claim } from "../../../core/backend/backend.ts";
import { mapKeyOf } from "../../../core/backend/map_key.ts";
import { systemClock, within } from "../../../core/util/clock.ts";
import { perObject } from "../../../core/util/per_object.ts";
import type { RedisAdapter } from "../clients/adapter.ts";

/** The releases of a client that have not finished, by owner and key. */
const releasesOf = perObject(() => new Map<string, Promise<void>>());

/** Records a release until it finishes. It may never get a reply, so its lease is the limit. */
export function trackRelease(
  redis: RedisAdapter,
  claim: Claim,
  releasing: Promise<unknown>,
): void {
  const releases = releasesOf(redis);
  const name = mapKeyOf(claim);
  const limited = within(systemClock, claim.ttlMs, () => releasing);
  const finished = Promise.allSettled([releases.get(name), limited]).then(
    () => {
      if (releases.get(name) === finished) releases.delete(name);
    },
  );
  releases.set(name, finished);
}

/** Returns a promise to await before an attempt for `claim`, if its owner is being released. */
export function pendingRelease(
  redis: RedisAdapter,
  claim: Claim,
): Promise<void> | undefined {
  // A vote must not wait, because its quorum can release it before this server has replied.
  if (!claim.isChosen || claim.isVote) return undefined;
  return releasesOf(redis).get(mapKeyOf(claim));
}
