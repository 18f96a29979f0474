/**
 * Lengthens a wait for a distant server. It uses the round trip that the client has measured anyway,
 * because attempts of its own would let callers overtake each other, which `fifo` forbids.
 */

import { connect, type LockTarget } from "../../connect.ts";
import { throttleOf } from "../../core/attempt/throttle.ts";
import { LockNotAcquiredError } from "../../core/common/errors.ts";
import { withRoundTrips } from "../retries.ts";
import type { Patience } from "./retries.ts";

/**
 * Makes `call` wait as long as the retries would take.
 *
 * @param hasStarted Whether the caller's function has started, so that an error is its own.
 */
export function waitForRetries<T>(
  on: LockTarget,
  [key]: readonly string[],
  patience: Patience,
  call: (waitMs: number) => Promise<T>,
  hasStarted: () => boolean = () => false,
): Promise<T> {
  const { waitMs, roundTrips } = patience;
  if (roundTrips === 0) return call(waitMs);
  const throttle = throttleOf(connect(on), key);
  const wholeMs = () =>
    withRoundTrips(waitMs, throttle.roundTripMs ?? 0, patience);
  if (throttle.roundTripMs !== undefined) return call(wholeMs());
  // A new client learns the distance during its first wait, and then waits for the rest.
  return call(waitMs).catch((error) => {
    const isRefusal = error instanceof LockNotAcquiredError && !hasStarted();
    if (!isRefusal || wholeMs() === waitMs) throw error;
    return call(wholeMs() - waitMs);
  });
}
