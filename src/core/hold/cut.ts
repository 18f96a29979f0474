/** Tells a connection that breaks, as in every failover, from a server that is not there. */

import { type Backend, clockOf } from "../backend/backend.ts";
import { isConnected } from "../backend/timeout.ts";
import { hasNoReply, isLasting, saysCut } from "../common/errors.ts";
import { usageOf } from "./usage.ts";

/**
 * For a call that begins now: a function that tells whether an error is such a cut, after
 * which a caller with `waitMs` goes on. It is if the client has lost its connection since,
 * or the server had answered a moment before.
 */
export function watchForCut(backend: Backend): (error: unknown) => boolean {
  const begunAt = clockOf(backend).now();
  const wasConnected = isConnected(backend);
  let wasCut = false;
  return (error) => {
    // Later errors of the same outage do not show it.
    wasCut ||= saysCut(error) || wasConnected && !isConnected(backend);
    return hasNoReply(error) && !isLasting(error) && !backend.isClosed?.() &&
      (wasCut || usageOf(backend).wasJustThere(begunAt));
  };
}
