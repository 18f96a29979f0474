/**
 * Decides which requests are too far back in a long queue to be repeated. If tens of thousands
 * asked at every heartbeat, the server would do nothing else.
 */

import { HEARTBEAT_MS, SILENT_AFTER } from "./queue_entry.ts";
import type { Waiter, WaitQueue } from "./wait_queue.ts";

/** How many requests of a process for one key are always repeated: one command's worth. */
export const ACTIVE = 250;

/** So long before it gives up, a waiter asks again, to tell a taken lock from a silent server. */
const WAKE_MS = (SILENT_AFTER + 1) * HEARTBEAT_MS;

/**
 * The `queues` for one key, without those that are dormant `now`. The server grants in the order
 * of the tickets, so the first requests find out about all that could keep the others waiting.
 */
export function withoutDormant<Q extends WaitQueue<Waiter>>(
  queues: readonly Q[],
  now: number,
): readonly Q[] {
  if (queues.length <= ACTIVE) return queues;
  const tickets = queues.map(({ entry }) => entry?.ticket ?? Infinity)
    .sort((a, b) => a - b);
  return queues.filter(({ entry, failure, permits = 0, waiters }) => {
    // As many as `permits` may be granted the lock at once.
    const firstDormant = tickets[ACTIVE + permits] ?? Infinity;
    if (entry?.ticket === undefined || entry.ticket < firstDormant) return true;
    return entry.unanswered > 0 || failure !== undefined ||
      waiters.some(({ deadline }) => deadline - now <= WAKE_MS);
  });
}
