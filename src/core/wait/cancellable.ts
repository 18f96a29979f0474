/** Lets `releaseAll()` end a call that waits outside of a queue. */

import type { Backend } from "../backend/backend.ts";
import { onAbort, reasonOf } from "../common/aborts.ts";
import { usageOf, type WaitingCalls } from "../hold/usage.ts";

/**
 * Calls `wait` with a controller that is aborted by `signal`, and by `releaseAll()`.
 *
 * @throws The reason of `signal` or a `LockBackendError`, as a rejection, if either came before.
 */
export async function cancellable<T>(
  backend: Backend,
  key: string,
  signal: AbortSignal | undefined,
  wait: (end: AbortController) => Promise<T>,
): Promise<T> {
  if (signal?.aborted) throw reasonOf(signal);
  const end = new AbortController();
  const usage = usageOf(backend);
  const call: WaitingCalls = {
    cancel(toError) {
      end.abort(toError(key));
      return 1;
    },
  };
  usage.join(call, key);
  const ignore = signal && onAbort(signal, () => end.abort(reasonOf(signal)));
  try {
    return await wait(end);
  } finally {
    usage.leave(call);
    ignore?.();
  }
}
