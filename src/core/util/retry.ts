/** Repeats an operation that failed, with growing pauses. */

import type { Signal } from "./aborts.ts";
import { type Clock, pause } from "./clock.ts";

/** The pause between two attempts, at first and at most. */
const FIRST_PAUSE_MS = 10;
const LAST_PAUSE_MS = 200;

/**
 * The result of `attempt`, which is repeated after each error that `mayPass`.
 *
 * @param until When to make the last attempt, by the monotonic clock.
 * @param signal Ends a pause with its reason.
 */
export async function retry<T>(
  clock: Clock,
  attempt: () => Promise<T>,
  mayPass: (error: unknown) => boolean,
  until: number,
  signal?: Signal,
): Promise<T> {
  for (let ms = FIRST_PAUSE_MS;; ms = Math.min(ms * 2, LAST_PAUSE_MS)) {
    try {
      return await attempt();
    } catch (error) {
      if (!mayPass(error) || clock.now() >= until) throw error;
    }
    await pause(clock, Math.min(ms, until - clock.now()), signal);
  }
}
