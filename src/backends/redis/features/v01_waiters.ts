/**
 * Lets a quorum's server serve waiters that still run version 0.1.
 *
 * Each of those processes adds itself to the lock's watchers on every server. A release reserves
 * the lock for the first watcher, and notifies it.
 *
 * Later versions take turns instead (see `quorum/gate.ts`). The process that has the turn also
 * becomes a watcher. Otherwise it would never get the lock while processes of version 0.1 pass it
 * among themselves.
 */

import { mayBeTestDouble } from "../clients/adapter.ts";
import type { Feature } from "../backend.ts";
import { leftoversOf } from "../recovery/leftovers.ts";
import {
  acquireInTurn,
  releaseToWatcher,
  RESERVED,
} from "../scripts/v01_waiters.ts";
import { tokenRaising } from "./fencing.ts";

/** Adds what a backend needs to be one server of a quorum. */
export const membership: Feature = (redis, backend) => {
  const fencing = tokenRaising(redis, backend);
  // A client that may be a test double gets no queue, so it has no watchers either.
  if (mayBeTestDouble(redis)) return fencing;
  return {
    ...fencing,
    acquireInTurn,
    async releaseAsMember(hold) {
      const end = leftoversOf(redis).beginRelease(hold);
      const verdict = await releaseToWatcher(redis, hold);
      return verdict === "wanted" ? await backend.release(hold) : end(verdict);
    },
    endTurn(key) {
      // If this fails, the reservation expires soon anyway.
      releaseToWatcher(redis, { key, owner: RESERVED }).catch(() => {});
    },
  };
};
