/** The masters of a Cluster, as far as its client shows them. */

import { type RedisAdapter, slotPrefixOf } from "../clients/adapter.ts";
import { slotOf } from "../clients/slots.ts";

/** The slot of `key`, with the prefix that the client adds. */
export function slotIn(redis: RedisAdapter, key: string): number {
  return slotOf(slotPrefixOf(redis) + key);
}

/** The address of the master of `key`, or else its slot. `undefined` outside of a Cluster. */
export function masterOrSlotOf(
  redis: RedisAdapter,
  key: string,
): string | number | undefined {
  if (!redis.isCluster) return undefined;
  const slot = slotIn(redis, key);
  return redis.masterOf?.(slot) ?? slot;
}

/**
 * Notices that a master in use was replaced, for which clients have no event.
 *
 * @returns A function that looks whether the masters are still there, and adds that of a key.
 */
export function followMasters(
  redis: RedisAdapter,
  onReplaced: () => void,
): (key: string) => void {
  /** One slot of each, by its address. */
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
