/**
 * Reports a client's reconnects to any number of listeners, using only one listener on the client.
 */

import { memoizePerObject } from "../../../core/util/per_object.ts";
import type { RedisAdapter } from "../clients/adapter.ts";

const getOrInstallReconnectTracker = memoizePerObject((redis: RedisAdapter) => {
  const reconnects = { count: 0, listeners: new Set<() => void>() };
  redis.onReady?.(() => {
    reconnects.count++;
    for (const listener of [...reconnects.listeners]) listener();
  });
  return reconnects;
});

/**
 * Returns a number that grows each time the client connects. It stays 0 if the client doesn't
 * report its connections.
 */
export function trackAndCountConnections(redis: RedisAdapter): number {
  return getOrInstallReconnectTracker(redis).count;
}

/** Calls `listener` each time the client connects. Returns a function that removes the listener. */
export function onReconnect(
  redis: RedisAdapter,
  listener: () => void,
): () => void {
  const { listeners } = getOrInstallReconnectTracker(redis);
  listeners.add(listener);
  return () => void listeners.delete(listener);
}
