/** Warns in an error's message that the work has finished, but its result may not be stored. */

import { getOrCreateBackend, type LockTarget } from "../../../api/connect.ts";
import {
  LockError,
  LockLostError,
  replaceMessage,
} from "../../../core/common/errors.ts";
import { isWorthResending } from "../../../core/common/retries.ts";

/**
 * The warning that we append to an error's message. It says "may not be stored" for two reasons: a
 * write that got no reply may still have arrived, and after losing the lock, we try once more to
 * store the result.
 */
const CONSEQUENCE = ". The work has finished, but its result may not be " +
  "stored. If it isn't, a retry will run the work again";

const REMEDY = ". To outlast such an outage or pause, raise ttl";

/**
 * Appends a warning to the message of a `LockError` that has kept a result from being stored. This
 * changes the error in place, because `isTransient` depends on facts that the library has recorded
 * for this error object, which a copy wouldn't have.
 */
export function appendResultNotStoredWarning(
  target: LockTarget,
  error: unknown,
): void {
  if (!(error instanceof LockError)) return;
  // A custom backend may throw the same error object many times, so append the warning only once.
  if (error.message.includes(CONSEQUENCE)) return;
  const remedy = mayLongerLeaseHelp(target, error) ? REMEDY : "";
  replaceMessage(error, error.message + CONSEQUENCE + remedy);
}

/** Whether a longer lease would have given us more time to store the result. */
function mayLongerLeaseHelp(target: LockTarget, error: LockError): boolean {
  return error instanceof LockLostError
    ? error.reason === "unreachable" || error.reason === "expired"
    : isWorthResending(error, getOrCreateBackend(target));
}
