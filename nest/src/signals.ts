/**
 * Joins two signals, as that of a shutdown and that of a caller.
 *
 * `AbortSignal.any()` refuses polyfills, and Node 20 keeps some memory for each call of it.
 */

/** A signal that follows others until `end()`. */
export interface Joined {
  readonly signal: AbortSignal;
  end(): void;
}

/** The one listener of a signal, as Node warns of more than ten, and whom it aborts. */
interface Listener {
  readonly followers: Set<AbortController>;
  readonly tell: () => void;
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
  const { followers, tell } = listeners.get(given) ?? listenerFor(given);
  if (followers.size === 0) given.addEventListener("abort", tell);
  followers.add(either);
  return {
    signal: either.signal,
    end() {
      followers.delete(either);
      if (followers.size === 0) given.removeEventListener("abort", tell);
    },
  };
}

function listenerFor(signal: AbortSignal): Listener {
  const followers = new Set<AbortController>();
  const tell = () => followers.forEach((one) => one.abort(signal.reason));
  listeners.set(signal, { followers, tell });
  return { followers, tell };
}
