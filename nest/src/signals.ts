/**
 * Combines two abort signals, such as the signal for a shutdown and a caller's own signal.
 *
 * We can't use `AbortSignal.any()`, because it throws if a signal comes from a polyfill.
 */

/** A signal that aborts when one of two others does. Call `stopListening()` when you are done. */
export interface CombinedSignal {
  readonly signal: AbortSignal;
  stopListening(): void;
}

/**
 * Our one abort listener on a signal that many calls share, and the controllers of those calls.
 * With a listener for each call, Node would warn as soon as the signal had more than ten.
 */
interface SharedListener {
  readonly controllers: Set<AbortController>;
  readonly onAbort: () => void;
}

const sharedListeners = new WeakMap<AbortSignal, SharedListener>();

/**
 * Returns a signal that aborts when either `ownSignal` or `sharedSignal` does. `ownSignal` must
 * belong to one call, because its listener is never removed. `sharedSignal` may outlive the call.
 */
export function combineSignals(
  ownSignal: AbortSignal,
  sharedSignal: AbortSignal | undefined,
): CombinedSignal {
  // If `sharedSignal` is already aborted or isn't a signal at all, return it unchanged. The lock
  // method that receives it then rejects immediately. If it is missing, return `ownSignal`.
  if (
    typeof sharedSignal?.addEventListener !== "function" || sharedSignal.aborted
  ) {
    return { signal: sharedSignal ?? ownSignal, stopListening() {} };
  }
  const controller = new AbortController();
  ownSignal.addEventListener("abort", () => controller.abort(ownSignal.reason));
  const { controllers, onAbort } = sharedListeners.get(sharedSignal) ??
    createAndCacheListener(sharedSignal);
  if (controllers.size === 0) sharedSignal.addEventListener("abort", onAbort);
  controllers.add(controller);
  return {
    signal: controller.signal,
    stopListening() {
      controllers.delete(controller);
      if (controllers.size === 0) {
        sharedSignal.removeEventListener("abort", onAbort);
      }
    },
  };
}

/**
 * Like `combineSignals()`, but for use when at least one of the signals belongs to a lock.
 *
 * If the event loop was blocked, a lease may have expired before its timer could abort the lock's
 * signal. A lock's signal therefore checks the lease whenever it is read. Reading the combined
 * signal reads both sources, so that it triggers the same check.
 */
export function combineLockSignals(
  ownSignal: AbortSignal,
  sharedSignal: AbortSignal,
): CombinedSignal {
  const combined = combineSignals(ownSignal, sharedSignal);
  const { signal } = combined;
  if (signal === sharedSignal) return combined;
  const checkLeasesAndFindAborted = () =>
    [ownSignal, sharedSignal].find(({ aborted }) => aborted);
  const createLeaseCheckingGetter = (name: "aborted" | "reason") => () => {
    checkLeasesAndFindAborted();
    return Reflect.get(AbortSignal.prototype, name, signal);
  };
  Object.defineProperties(signal, {
    aborted: { get: createLeaseCheckingGetter("aborted") },
    reason: { get: createLeaseCheckingGetter("reason") },
    throwIfAborted: {
      value: () => checkLeasesAndFindAborted()?.throwIfAborted(),
    },
  });
  return combined;
}

function createAndCacheListener(signal: AbortSignal): SharedListener {
  const controllers = new Set<AbortController>();
  const onAbort = () =>
    controllers.forEach((controller) => controller.abort(signal.reason));
  sharedListeners.set(signal, { controllers, onAbort });
  return { controllers, onAbort };
}
