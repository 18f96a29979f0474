/**
 * Records when an operation of several commands last got a reply. A quorum then knows that the
 * server is up, although the operation has not finished.
 */

import type { Port } from "../clients/adapter.ts";
import { systemClock } from "../../../core/util/clock.ts";

const repliedAt = new WeakMap<Port, number>();

/** Records a reply that leads to another command. */
export function noteProgress(port: Port): void {
  repliedAt.set(port, systemClock.now());
}

/** When the last such reply arrived, by the system's monotonic clock. */
export function lastProgress(port: Port): number | undefined {
  return repliedAt.get(port);
}
