/**
 * Combines two abort signals, such as that of a shutdown and that of a caller.
 *
 * We can't use `AbortSignal.any()`, because it refuses polyfills, and on Node 20 each call leaks
 * some memory.
 */

/** A signal that follows others until `end()`. */
export interface Joined {
  readonly signal: AbortSignal;
  end(): void;
}

/** The one listener of a signal, as Node warns of more than ten, and whom it aborts. */
interface Listener {
  readonly followers: Set<AbortController>;
  readonly onAbort: () => void;
}

const listeners = new WeakMap<AbortSignal, Listener>();

/** A signal that aborts with `own`, or with `given`. */
export function join(own: AbortSignal, given: AbortSignal | undefined): Joined {
  // The lock refuses what is no signal, and at once one that has aborted.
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
 * Joins the signals of two locks. Like them, it checks the time whenever it is read: after a
 * blocked event loop, that may be before any timer.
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
