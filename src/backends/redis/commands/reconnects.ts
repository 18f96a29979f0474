/** Tells of the new connections of a client, with one listener for all that want to know. */

import { perObject } from "../../../core/util/per_object.ts";
import type { RedisAdapter } from "../clients/adapter.ts";

const reconnectsOf = perObject((redis: RedisAdapter) => {
  const reconnects = { count: 0, listeners: new Set<() => void>() };
  redis.onReady?.(() => {
    reconnects.count++;
    for (const listener of [...reconnects.listeners]) listener();
  });
  return reconnects;
});

/** A number that grows with each connection of `redis`, if it has `onReady`. */
export function connectionsOf(redis: RedisAdapter): number {
  return reconnectsOf(redis).count;
}

/** Calls `listener` for each such connection. Returns a function that ends that. */
export function onReconnect(
  redis: RedisAdapter,
  listener: () => void,
): () => void {
  const { listeners } = reconnectsOf(redis);
  listeners.add(listener);
  return () => void listeners.delete(listener);
}
