/** Tracks which master of a Cluster serves a key, as far as the client knows. */

import { type RedisAdapter, slotPrefixOf } from "../clients/adapter.ts";
import { slotOf } from "../clients/slots.ts";

/** Returns the slot of `key`, taking the client's key prefix into account. */
export function slotIn(redis: RedisAdapter, key: string): number {
  return slotOf(slotPrefixOf(redis) + key);
}

/**
 * Detects a failover of a master that we have used. Clients have no event for that.
 *
 * @returns A function that calls `onReplaced` for each known master that was replaced, and then
 * starts to track the master of `key`.
 */
export function followMasters(
  redis: RedisAdapter,
  onReplaced: () => void,
): (key: string) => void {
  /** One slot of each master that we have used, by the master's address. */
  const slots = new Map<string, number>();
  return (key) => {
    if (redis.masterOf === undefined) return;
    for (const [master, slot] of slots) {
      if ((redis.masterOf(slot) ?? master) === master) continue;
      slots.delete(master);
      onReplaced();
    }
    const slot = slotIn(redis, key);
    const master = redis.masterOf(slot);
    if (master !== undefined) slots.set(master, slot);
  };
}
