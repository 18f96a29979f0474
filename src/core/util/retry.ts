/** Retries a failed operation with growing pauses. */

import type { Signal } from "./aborts.ts";
import { type Clock, pause } from "./clock.ts";

/** The first and the longest pause between two attempts. */
const FIRST_PAUSE_MS = 10;
const MAX_PAUSE_MS = 200;

/**
 * Calls `attempt` until it succeeds, or until it fails with an error that `isRetryable` doesn't
 * accept.
 *
 * @param deadline When to make the last attempt, on the monotonic clock.
 * @param signal Cancels a pause. The call then rejects with the signal's reason.
 */
export async function retryWithBackoff<T>(
  clock: Clock,
  attempt: () => Promise<T>,
  isRetryable: (error: unknown) => boolean,
  deadline: number,
  signal?: Signal,
): Promise<T> {
  for (
    let pauseMs = FIRST_PAUSE_MS;;
    pauseMs = Math.min(pauseMs * 2, MAX_PAUSE_MS)
  ) {
    try {
      return await attempt();
    } catch (error) {
      if (!isRetryable(error) || clock.now() >= deadline) throw error;
    }
    await pause(clock, Math.min(pauseMs, deadline - clock.now()), signal);
  }
}
