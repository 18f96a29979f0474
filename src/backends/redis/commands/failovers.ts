/** Detects failovers in a Cluster, from changes in the client's map of slots to masters. */

import { clusterKeyPrefixOf, type RedisAdapter } from "../clients/adapter.ts";
import { slotOf } from "../clients/slots.ts";

/** Returns the slot of `key`, taking the client's key prefix into account. */
export function slotOfPrefixedKey(redis: RedisAdapter, key: string): number {
  return slotOf(clusterKeyPrefixOf(redis) + key);
}

/**
 * Detects when a Cluster master that we have used is replaced. Clients have no event for that.
 *
 * @returns A function to call with each key that we use. It calls `onMasterReplaced` for each
 * remembered master that has since been replaced, and then remembers the master of `key`.
 */
export function createFailoverDetector(
  redis: RedisAdapter,
  onMasterReplaced: () => void,
): (key: string) => void {
  /** One slot of each master that we have used, by the master's address. */
  const slotsByMaster = new Map<string, number>();
  return (key) => {
    if (redis.masterOf === undefined) return;
    for (const [master, slot] of slotsByMaster) {
      if ((redis.masterOf(slot) ?? master) === master) continue;
      slotsByMaster.delete(master);
      onMasterReplaced();
    }
    const slot = slotOfPrefixedKey(redis, key);
    const master = redis.masterOf(slot);
    if (master !== undefined) slotsByMaster.set(master, slot);
  };
}
