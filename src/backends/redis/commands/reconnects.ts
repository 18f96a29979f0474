/** Tells of the new connections of a client, with one listener for all that want to know. */

import type { Port } from "../clients/adapter.ts";
import { perObject } from "../../../core/util/per_object.ts";

const reconnectsOf = perObject((port: Port) => {
  const reconnects = { count: 0, listeners: new Set<() => void>() };
  port.onReady?.(() => {
    reconnects.count++;
    for (const listener of [...reconnects.listeners]) listener();
  });
  return reconnects;
});

/** A number that grows with each connection of `port`, if it has `onReady`. */
export function connectionsOf(port: Port): number {
  return reconnectsOf(port).count;
}

/** Calls `listener` for each such connection. Returns a function that ends that. */
export function onReconnect(port: Port, listener: () => void): () => void {
  const { listeners } = reconnectsOf(port);
  listeners.add(listener);
  return () => void listeners.delete(listener);
}
