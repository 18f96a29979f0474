/**
 * Combines two abort signals, such as that of a shutdown and that of a caller.
 *
 * We can't use `AbortSignal.any()`, because it refuses polyfills.
 */

/** A combined signal, which follows its sources until `end()` is called. */
export interface Joined {
  readonly signal: AbortSignal;
  end(): void;
}

/**
 * A signal's only listener, and the controllers that it aborts. Calls share one listener because
 * Node warns if a signal has more than ten.
 */
interface Listener {
  readonly followers: Set<AbortController>;
  readonly onAbort: () => void;
}

const listeners = new WeakMap<AbortSignal, Listener>();

/** Returns a signal that aborts when either `own` or `given` does. */
export function join(own: AbortSignal, given: AbortSignal | undefined): Joined {
  // An invalid or aborted signal is passed on, so that the lock rejects it immediately.
  if (typeof given?.addEventListener !== "function" || given.aborted) {
    return { signal: given ?? own, end() {} };
  }
  const either = new AbortController();
  own.addEventListener("abort", () => either.abort(own.reason));
  const { followers, onAbort } = listeners.get(given) ?? listenerFor(given);
  if (followers.size === 0) given.addEventListener("abort", onAbort);
  followers.add(either);
  return {
    signal: either.signal,
    end() {
      followers.delete(either);
      if (followers.size === 0) given.removeEventListener("abort", onAbort);
    },
  };
}

/**
 * Joins the signals of two locks. Like them, the result checks the lease whenever it is read,
 * because after the event loop was blocked, a read may come before the timer that aborts it.
 */
export function joinLocks(own: AbortSignal, given: AbortSignal): Joined {
  const joined = join(own, given);
  const { signal } = joined;
  if (signal === given) return joined;
  const lost = () => [own, given].find(({ aborted }) => aborted);
  const read = (name: "aborted" | "reason") => () => {
    lost();
    return Reflect.get(AbortSignal.prototype, name, signal);
  };
  Object.defineProperties(signal, {
    aborted: { get: read("aborted") },
    reason: { get: read("reason") },
    throwIfAborted: { value: () => lost()?.throwIfAborted() },
  });
  return joined;
}

function listenerFor(signal: AbortSignal): Listener {
  const followers = new Set<AbortController>();
  const onAbort = () => followers.forEach((one) => one.abort(signal.reason));
  listeners.set(signal, { followers, onAbort });
  return { followers, onAbort };
}
