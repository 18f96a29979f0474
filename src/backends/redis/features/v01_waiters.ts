/**
 * Serves processes of version 0.1 that wait over a quorum. Each of them adds itself to
 * the watchers of the lock on every server. A release reserves the lock for the first
 * watcher, and notifies it.
 *
 * Later versions take turns instead (`redlock/turn.ts`). The process that has the turn is
 * also a watcher. Otherwise it would never get the lock while processes of version 0.1
 * pass it on.
 */

import { mayBeDouble } from "../clients/adapter.ts";
import type { Feature } from "../feature.ts";
import { leftoversOf } from "../recovery/leftovers.ts";
import {
  acquireInTurn,
  releaseToWatcher,
  RESERVED,
} from "../scripts/v01_waiters.ts";
import { tokenRaising } from "./fencing.ts";

/** What a server of a quorum does besides. */
export const membership: Feature = (redis, backend) => {
  const fencing = tokenRaising(redis, backend);
  // There are no watchers where there is no queue.
  if (mayBeDouble(redis)) return fencing;
  return {
    ...fencing,
    acquireInTurn,
    async releaseAsMember(hold) {
      const end = leftoversOf(redis).beginRelease(hold);
      const verdict = await releaseToWatcher(redis, hold);
      return verdict === "wanted" ? await backend.release(hold) : end(verdict);
    },
    endTurn(key) {
      // If that fails, the reservation for the turn expires in a moment.
      releaseToWatcher(redis, { key, owner: RESERVED }).catch(() => {});
    },
  };
};
