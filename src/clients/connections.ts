/**
 * Counts the connections of a subscription that were opened in vain. Some proxies end each
 * connection that subscribes, before or after the confirmation, and clients open the next
 * one at once.
 */

import { type Clock, systemClock } from "../core/common/clock.ts";

/** How many connections in a row may be in vain. */
const MOST_IN_VAIN = 5;

/** How long a connection must stay subscribed not to be in vain. */
const LASTING_MS = 1_000;

/** The reason to stop subscribing. */
export const inVain = (): Error =>
  new Error("The server ends each connection that subscribes");

/** The connections of one subscription. */
export interface Connections {
  /** Notes a new one. */
  opened(): void;
  /** Notes that it has subscribed. */
  subscribed(): void;
  /** Notes that it is lost, and says whether to open another. */
  lost(): "retry" | "give up";
}

/** Starts to count. */
export function countConnections(
  clock: Pick<Clock, "now"> = systemClock,
): Connections {
  let count = 0;
  let subscribedAt = Infinity;
  return {
    opened: () => void count++,
    subscribed: () => void (subscribedAt = clock.now()),
    lost() {
      if (clock.now() - subscribedAt >= LASTING_MS) count = 0;
      subscribedAt = Infinity;
      return count < MOST_IN_VAIN ? "retry" : "give up";
    },
  };
}
