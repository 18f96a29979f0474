/** Repeats commands that the server refuses for a moment. */

import {
  isTransient,
  type LockBackendError,
} from "../../../core/common/errors.ts";
import { systemClock } from "../../../core/util/clock.ts";
import { retry } from "../../../core/util/retry.ts";
import { isMoving } from "./failure.ts";

/** For how long to retry while the server is not ready. */
const RETRY_MS = 1_000;

/**
 * Retries a command after `error` while the server is not ready. Only for a moment, as
 * the caller waits for the answer.
 */
export function insist<T>(
  error: LockBackendError,
  send: () => Promise<T>,
): Promise<T> {
  let attempts = 0;
  // The first attempt has failed already.
  const attempt = () => attempts++ === 0 ? Promise.reject(error) : send();
  return retry(systemClock, attempt, isTransient, systemClock.now() + RETRY_MS);
}

/** Asks again for a moment while a slot is being moved: it refuses keys that don't exist. */
export function afterMove<T>(ask: () => Promise<T>): Promise<T> {
  return ask().catch((error: LockBackendError) => {
    if (!isMoving(error)) throw error;
    return insist(error, ask);
  });
}
