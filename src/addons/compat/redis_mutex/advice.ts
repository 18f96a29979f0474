/** Makes error messages recommend the options that a `RedisMutex` has. */

import { LockError } from "../../../core/common/errors.ts";
import {
  type AdviceByPurpose,
  USE_WITH_LOCK_ADVICE,
} from "../foreign_options.ts";

/** What to write instead of another library's option. */
export const MUTEX_ADVICE: AdviceByPurpose = {
  wait: "use retryOptions: { forever: true, maxRetryTime }, " +
    "with the total time to wait in milliseconds. For @WithLock of NestJS, " +
    "pass waitMs to the decorator instead",
  lease: "use lockTimeout, in milliseconds",
  renewal:
    "call the mutex's withLock() without it, which always renews its lock",
  permits: USE_WITH_LOCK_ADVICE,
  loss: "use the signal that the mutex's withLock() passes to your function",
};

/**
 * If `error` is about one of `keys` and advises the user to raise `ttl`, changes its message and
 * stack to name `lockTimeout` instead, because a mutex has no `ttl` option.
 */
export function rewriteTtlAdviceInPlace(
  error: unknown,
  keys: readonly string[],
): void {
  if (!(error instanceof LockError) || !keys.includes(error.key)) return;
  const ttlAdvice = /; raise ttl$/m;
  error.message = error.message.replace(ttlAdvice, "; raise lockTimeout");
  error.stack &&= error.stack.replace(ttlAdvice, "; raise lockTimeout");
}
