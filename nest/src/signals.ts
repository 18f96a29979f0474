/**
 * Combines two abort signals, such as that of a shutdown and that of a caller.
 *
 * We can't use `AbortSignal.any()`, because it refuses polyfills.
 */

/** A combined signal, which follows its sources until `stopListening()` is called. */
export interface CombinedSignal {
  readonly signal: AbortSignal;
  stopListening(): void;
}

/**
 * A signal's only listener, and the controllers that it aborts. Calls share one listener because
 * Node warns if a signal has more than ten.
 */
interface SharedListener {
  readonly controllers: Set<AbortController>;
  readonly onAbort: () => void;
}

const sharedListeners = new WeakMap<AbortSignal, SharedListener>();

/** Returns a signal that aborts when either `ownSignal` or `sharedSignal` does. */
export function combineSignals(
  ownSignal: AbortSignal,
  sharedSignal: AbortSignal | undefined,
): CombinedSignal {
  // An invalid or aborted signal is passed on, so that the lock rejects it immediately.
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
 * Joins the signals of two locks. Like them, the result checks the lease whenever it is read,
 * because after the event loop was blocked, a read may come before the timer that aborts it.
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
  const createGetter = (name: "aborted" | "reason") => () => {
    checkLeasesAndFindAborted();
    return Reflect.get(AbortSignal.prototype, name, signal);
  };
  Object.defineProperties(signal, {
    aborted: { get: createGetter("aborted") },
    reason: { get: createGetter("reason") },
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
