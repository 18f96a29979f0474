/** Adapts the advice in the library's errors to the options of a `RedisMutex`. */

import { LockError } from "../../../core/common/errors.ts";

/** Makes an error about one of `keys` recommend `lockTimeout`, because a mutex has no `ttl`. */
export function renameTtl(error: unknown, keys: readonly string[]): void {
  if (!(error instanceof LockError) || !keys.includes(error.key)) return;
  const advice = /; raise ttl$/m;
  error.message = error.message.replace(advice, "; raise lockTimeout");
  error.stack &&= error.stack.replace(advice, "; raise lockTimeout");
}
