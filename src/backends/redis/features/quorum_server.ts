/**
 * Adds the methods with which a quorum uses a Redis backend as one of its servers: they raise
 * fencing tokens, and acquire and release locks with reservations.
 *
 * A quorum's waiters queue for a separate turn lock (see `quorum/turn_lock.ts`). A release reserves
 * the lock for the waiter that holds the turn lock. Otherwise callers that never wait could keep
 * acquiring the lock ahead of that waiter.
 */

import { mayBeTestDouble } from "../clients/adapter.ts";
import type { Feature } from "../backend.ts";
import { orphanCleanerOf } from "../recovery/orphans.ts";
import { RESERVATION_OWNER } from "../lua/reservations.ts";
import {
  acquireAsTurnHolder,
  releaseOrReserveForWaiter,
} from "../quorum_turns.ts";
import { tokenRaisingFeature } from "./fencing.ts";

/** Adds what a backend needs to be one server of a quorum. */
export const quorumServerFeature: Feature = (redis, backend) => {
  const fencingMethods = tokenRaisingFeature(redis, backend);
  // A client that may be a test double gets no wait queues, so it gets no reservations either.
  if (mayBeTestDouble(redis)) return fencingMethods;
  return {
    ...fencingMethods,
    acquireAsTurnHolder,
    async releaseAsMember(hold) {
      const finishRelease = orphanCleanerOf(redis)
        .removeMetadataAndTrackRelease(hold);
      const verdict = await releaseOrReserveForWaiter(redis, hold);
      return verdict === "wanted"
        ? await backend.release(hold)
        : finishRelease(verdict);
    },
    finishTurn(key) {
      // If this fails, the reservation expires soon anyway.
      releaseOrReserveForWaiter(redis, { key, owner: RESERVATION_OWNER }).catch(
        () => {},
      );
    },
  };
};
