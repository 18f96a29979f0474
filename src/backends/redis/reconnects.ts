/** Tells of the new connections of a client, with one listener for all that want to know. */

import type { Port } from "../../clients/port.ts";

interface Reconnects {
  count: number;
  readonly listeners: Set<() => void>;
}

const all = new WeakMap<Port, Reconnects>();

function reconnectsOf(port: Port): Reconnects {
  const known = all.get(port);
  if (known !== undefined) return known;
  const made: Reconnects = { count: 0, listeners: new Set() };
  all.set(port, made);
  port.onReady?.(() => {
    made.count++;
    for (const listener of [...made.listeners]) listener();
  });
  return made;
}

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
