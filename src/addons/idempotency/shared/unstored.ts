/** Says what it means for finished work that an error has kept its result from being stored. */

import { getOrCreateBackend, type LockTarget } from "../../../api/connect.ts";
import { LockError, LockLostError } from "../../../core/common/errors.ts";
import { isWorthResending } from "../../../core/common/retries.ts";

/** We can't be sure: a write without a reply may have arrived, and a lost lock gets one more write. */
const CONSEQUENCE = ". The work has finished, but its result may not be " +
  "stored. If it isn't, a retry will run the work again";

const REMEDY = ". To outlast such an outage or pause, raise ttl";

/** Extends the message in place, because a copy would lose the marks behind `isTransient`. */
export function appendUnstoredWarning(
  target: LockTarget,
  error: unknown,
): void {
  if (!(error instanceof LockError)) return;
  const { message, stack } = error;
  // A custom backend may throw one object many times, or a frozen one, which `Reflect.set()` skips.
  if (message.includes(CONSEQUENCE)) return;
  const text = message + CONSEQUENCE +
    (mayLongerLeaseHelp(target, error) ? REMEDY : "");
  Reflect.set(error, "message", text);
  // Loggers print the stack, which starts with its own copy of the message.
  Reflect.set(error, "stack", stack?.replace(message, () => text));
}

/** Whether a longer lease would have given the write more time. */
function mayLongerLeaseHelp(target: LockTarget, error: LockError): boolean {
  return error instanceof LockLostError
    ? error.reason === "unreachable" || error.reason === "expired"
    : isWorthResending(error, getOrCreateBackend(target));
}
