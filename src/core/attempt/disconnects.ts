/** Tells a connection that breaks, as in every failover, from a server that is not there. */

import { type Backend, clockOf } from "../backend/backend.ts";
import { isConnected } from "../backend/timeout.ts";
import { hasNoReply, isLasting, saysCut } from "../common/errors.ts";
import { registryOf } from "../hold/registry.ts";

/** The beginning of a call that may wait. All of its steps have the same. */
export class CallStart {
  /** When that was, by the monotonic clock. */
  readonly at: number;
  readonly #backend: Backend;
  readonly #wasConnected: boolean;
  #wasCut = false;

  /** A call on `backend` begins now. */
  constructor(backend: Backend, now: number = clockOf(backend).now()) {
    this.at = now;
    this.#backend = backend;
    this.#wasConnected = isConnected(backend);
  }

  /**
   * Whether `error` is a cut, after which the call goes on. It is if the client has lost its
   * connection since the call began, or the server has answered since a moment before.
   */
  isCut(error: unknown): boolean {
    const backend = this.#backend;
    // Later errors of the same outage do not show it.
    this.#wasCut ||= saysCut(error) ||
      this.#wasConnected && !isConnected(backend);
    return hasNoReply(error) && !isLasting(error) && !backend.isClosed?.() &&
      (this.#wasCut || registryOf(backend).wasJustThere(this.at));
  }
}
