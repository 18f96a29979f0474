/** Tells whether a client may have sent a command twice, as it does after a reconnect. */

import type { Port } from "../../clients/port.ts";

/** A command that was given to a client without a connection. */
class Unsent {
  /** The number of the connection that will send it first. */
  readonly connection: number;

  constructor(connection: number) {
    this.connection = connection;
  }
}

/** How many connections each client has made since it was first seen without one. */
const counters = new WeakMap<Port, { count: number }>();

function connectionsOf(port: Port): number {
  let counter = counters.get(port);
  if (counter === undefined) {
    const made = counter = { count: 0 };
    counters.set(port, made);
    port.onReady!(() => made.count++);
  }
  return counter.count;
}

/** How things stand as a command is given to the client, for `wasSentOnce()`. */
export function sendingOf(port: Port): unknown {
  if (port.connection === undefined) return port.resent?.();
  return port.tellsEachConnection && port.disconnected?.() !== undefined
    ? new Unsent(connectionsOf(port) + 1)
    : port.connection();
}

/** Whether a command that was just answered is sure to have been sent only once. */
export function wasSentOnce(port: Port, sending: unknown): boolean {
  if (sending instanceof Unsent) {
    return sending.connection === connectionsOf(port);
  }
  return sending ===
    (port.connection === undefined ? port.resent?.() : port.connection());
}
