/** The error of a call whose wait has ended while the server was silent. */

import { type Backend, clockOf } from "../backend/backend.ts";
import { noAnswer } from "../backend/timeout.ts";
import type { LockBackendError } from "../common/errors.ts";
import { usageOf } from "../hold/usage.ts";

/** It names the `waitedMs` only if the server has been silent for all of that time. */
export function unansweredWait(
  backend: Backend,
  action: string,
  key: string,
  waitedMs: number,
): LockBackendError {
  const silentMs = clockOf(backend).now() - usageOf(backend).heardAt;
  const limit = silentMs < waitedMs ? "by the end of the wait" : waitedMs;
  return noAnswer(backend, action, key, limit);
}
