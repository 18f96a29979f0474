/** Repeats commands that the server refuses for a moment. */

import { pause, systemClock } from "../../core/common/clock.ts";
import {
  isTransient,
  type LockBackendError,
} from "../../core/common/errors.ts";
import { isMoving } from "./failure.ts";

/** For how long to retry while the server is not ready. */
const RETRY_MS = 1_000;
/** The pause between two attempts, at first and at most. */
const PAUSE_FIRST_MS = 10;
const PAUSE_LAST_MS = 200;

/**
 * Retries a command after `error` while the server is not ready. Only for a moment, as
 * the caller waits for the answer.
 */
export async function insist<T>(
  error: LockBackendError,
  send: () => Promise<T>,
): Promise<T> {
  const until = systemClock.now() + RETRY_MS;
  let pauseMs = PAUSE_FIRST_MS;
  while (isTransient(error) && systemClock.now() < until) {
    await pause(systemClock, pauseMs);
    pauseMs = Math.min(pauseMs * 2, PAUSE_LAST_MS);
    try {
      return await send();
    } catch (again) {
      error = again as LockBackendError;
    }
  }
  throw error;
}

/** Asks again for a moment while a slot is being moved: it refuses keys that don't exist. */
export function afterMove<T>(ask: () => Promise<T>): Promise<T> {
  return ask().catch((error: LockBackendError) => {
    if (!isMoving(error)) throw error;
    return insist(error, ask);
  });
}
