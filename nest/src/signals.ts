/**
 * Joins the signal of a shutdown and that of a caller.
 *
 * `AbortSignal.any()` refuses polyfills, and Node 20 keeps some memory for each call of it.
 */

/** A signal that follows others until `end()`. */
export interface Joined {
  readonly signal: AbortSignal;
  end(): void;
}

/** The controllers that follow each signal. Node warns of more than ten listeners. */
const followersOf = new WeakMap<AbortSignal, Set<AbortController>>();

/** A signal that aborts with `own`, or with `given`. */
export function join(own: AbortSignal, given: AbortSignal | undefined): Joined {
  // The lock refuses what is no signal, and at once one that has aborted.
  if (typeof given?.addEventListener !== "function" || given.aborted) {
    return { signal: given ?? own, end() {} };
  }
  const either = new AbortController();
  own.addEventListener("abort", () => either.abort(own.reason));
  const followers = followersOf.get(given) ?? new Set();
  if (followers.size === 0) given.addEventListener("abort", tell);
  followersOf.set(given, followers.add(either));
  return {
    signal: either.signal,
    end() {
      followers.delete(either);
      if (followers.size === 0) given.removeEventListener("abort", tell);
    },
  };
}

function tell({ target }: Event): void {
  const signal = target as AbortSignal;
  for (const one of followersOf.get(signal)!) one.abort(signal.reason);
}
