/** Tells whether a client may have sent a command twice, as it does after a reconnect. */

import type { Port } from "../../clients/port.ts";
import { connectionsOf } from "./reconnects.ts";

/** A command that was given to a client without a connection. */
class Unsent {
  /** The number of the connection that will send it first. */
  readonly connection: number;

  constructor(connection: number) {
    this.connection = connection;
  }
}

/** A value that changes when the client may have sent its commands again. */
export function epochOf(port: Port): unknown {
  return port.connection === undefined ? port.resent?.() : port.connection();
}

/** How things stand as a command is given to the client, for `wasSentOnce()`. */
export function sendingOf(port: Port): unknown {
  return port.tellsEachConnection && port.disconnected?.() !== undefined
    ? new Unsent(connectionsOf(port) + 1)
    : epochOf(port);
}

/** Whether a command that was just answered is sure to have been sent only once. */
export function wasSentOnce(port: Port, sending: unknown): boolean {
  return sending instanceof Unsent
    ? sending.connection === connectionsOf(port)
    : sending === epochOf(port);
}
