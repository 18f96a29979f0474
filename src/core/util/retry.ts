/** Retries a failed operation with growing pauses. */

import type { Signal } from "./aborts.ts";
import { type Clock, pause } from "./clock.ts";

/** The first and the longest pause between two attempts. */
const FIRST_PAUSE_MS = 10;
const LAST_PAUSE_MS = 200;

/**
 * Calls `attempt` until it succeeds, or until it fails with an error that `isRetryable` doesn't
 * accept.
 *
 * @param until When to make the last attempt, on the monotonic clock.
 * @param signal Cancels a pause. The call then rejects with the signal's reason.
 */
export async function retry<T>(
  clock: Clock,
  attempt: () => Promise<T>,
  isRetryable: (error: unknown) => boolean,
  until: number,
  signal?: Signal,
): Promise<T> {
  for (let ms = FIRST_PAUSE_MS;; ms = Math.min(ms * 2, LAST_PAUSE_MS)) {
    try {
      return await attempt();
    } catch (error) {
      if (!isRetryable(error) || clock.now() >= until) throw error;
    }
    await pause(clock, Math.min(ms, until - clock.now()), signal);
  }
}
