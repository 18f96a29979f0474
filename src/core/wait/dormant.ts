/**
 * Decides which requests are too far back in a long queue to be repeated. If tens of thousands
 * asked at every heartbeat, the server would do nothing else.
 */

import { HEARTBEAT_MS, type QueueEntry, SILENT_AFTER } from "./queue_entry.ts";
import type { Waiter, WaitQueue } from "./wait_queue.ts";

/** How many requests of a process for one key are always repeated: one command's worth. */
export const ACTIVE = 250;

/** So long before it gives up, a waiter asks again, to tell a taken lock from a silent server. */
const WAKE_MS = (SILENT_AFTER + 1) * HEARTBEAT_MS;

/** Whether the question that `entry` asks `now` is its first after it has left some out. */
export function isWaking(
  { answered, unanswered }: QueueEntry,
  now: number,
): boolean {
  return answered !== undefined && unanswered <= 1 &&
    now - answered.askedAt.now > 2 * HEARTBEAT_MS;
}

/**
 * The `queues` for one key, without those that are dormant `now`. The server grants in the order
 * of the tickets, so the first requests find out about all that could keep the others waiting.
 */
export function withoutDormant<Q extends WaitQueue<Waiter>>(
  queues: readonly Q[],
  now: number,
): readonly Q[] {
  if (queues.length <= ACTIVE) return queues;
  // All readers may be granted the lock at once, and of the others as many as `permits`.
  const tickets: number[] = [];
  let together = 0;
  for (const { entry, permits = 0 } of queues) {
    if (entry?.ticket === undefined || permits === Infinity) continue;
    tickets.push(entry.ticket);
    together = Math.max(together, permits);
  }
  const firstDormant = tickets.sort((a, b) => a - b)[ACTIVE + together];
  if (firstDormant === undefined) return queues;
  return queues.filter(({ entry, failure, permits, waiters }) => {
    if (entry?.ticket === undefined || permits === Infinity) return true;
    if (entry.ticket < firstDormant) return true;
    return entry.unanswered > 0 || failure !== undefined ||
      waiters.some(({ deadline }) => deadline - now <= WAKE_MS);
  });
}
