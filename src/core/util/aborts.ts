/** Calls functions, or ends waiting, when a signal aborts. */

import { perObject } from "./per_object.ts";

/**
 * A signal and its controller in one object, for use inside the library. Every call that may wait
 * has one, and an `AbortController` would cost more than the rest of such a call.
 */
export class Aborter {
  aborted = false;
  reason: unknown;
  /** A linked list, newest first. A call has one step at a time, so it is short. */
  #last: Subscriber | undefined;

  /** Calls `callback` at the abort, unless the returned function is called before. */
  onAbort(callback: () => void): () => void {
    const subscriber: Subscriber = { callback, previous: this.#lastActive() };
    this.#last = subscriber;
    return () => subscriber.callback = undefined;
  }

  /** Aborts with `reason`, once. Returns whether that interrupted anything. */
  abort(reason: unknown): boolean {
    if (this.aborted) return false;
    this.aborted = true;
    this.reason = reason;
    const last = this.#lastActive();
    for (let each = last; each; each = each.previous) each.callback?.();
    return last !== undefined;
  }

  #lastActive(): Subscriber | undefined {
    while (this.#last && !this.#last.callback) this.#last = this.#last.previous;
    return this.#last;
  }
}

interface Subscriber {
  callback: (() => void) | undefined;
  readonly previous: Subscriber | undefined;
}

/** A caller's signal, or one of the library's own. */
export type Signal = AbortSignal | Aborter;

/** The one listener of a signal, and the functions that it calls. */
interface Listener {
  readonly callbacks: Set<() => void>;
  readonly tell: () => void;
}

const listeners = new WeakMap<AbortSignal, Listener>();

/**
 * Calls `callback` when `signal` aborts, unless the returned function is called before.
 *
 * Each signal has one listener for all callbacks. A program may have one signal for its
 * shutdown and many waiters, and Node warns about more than ten listeners.
 */
export function onAbort(signal: Signal, callback: () => void): () => void {
  if (signal instanceof Aborter) return signal.onAbort(callback);
  const { callbacks, tell } = listeners.get(signal) ?? listen(signal);
  callbacks.add(callback);
  return () => {
    if (!callbacks.delete(callback) || callbacks.size > 0) return;
    listeners.delete(signal);
    signal.removeEventListener("abort", tell);
  };
}

function listen(signal: AbortSignal): Listener {
  const callbacks = new Set<() => void>();
  const tell = () => {
    listeners.delete(signal);
    // A callback that another one removed meanwhile is not called.
    for (const callback of callbacks) callback();
  };
  const listener = { callbacks, tell };
  listeners.set(signal, listener);
  signal.addEventListener("abort", tell, { once: true });
  return listener;
}

/** The result of `promise`, or the signal's reason as soon as that aborts. */
export function unlessAborted<T>(
  signal: Signal | undefined,
  promise: Promise<T>,
): Promise<T> {
  if (signal === undefined) return promise;
  return new Promise((resolve, reject) => {
    const abort = () => reject(reasonOf(signal));
    if (signal.aborted) abort();
    const ignore = onAbort(signal, abort);
    // The listener is removed in the callback of the answer. Otherwise an abort in the
    // next microtask would release the lock that the caller is about to use.
    promise.then(
      (answer) => (ignore(), resolve(answer)),
      (error) => (ignore(), reject(error)),
    );
  });
}

/**
 * Calls `call` with a signal that aborts as soon as `one` or `other` does.
 *
 * Not by `AbortSignal.any()`: Node 20 keeps something of each for as long as its sources
 * live, and lets that of `AbortSignal.timeout()` be collected before its time.
 */
export async function withEither<T>(
  one: AbortSignal,
  other: AbortSignal,
  call: (signal: AbortSignal) => Promise<T>,
): Promise<T> {
  const either = new AbortController();
  const ignores = [one, other].map((signal) => {
    const abort = () => either.abort(reasonOf(signal));
    if (signal.aborted) abort();
    return onAbort(signal, abort);
  });
  try {
    return await call(either.signal);
  } finally {
    for (const ignore of ignores) ignore();
  }
}

/** By shape: signals of another realm, and polyfills, are signals too. */
export function isAbortSignal(value: unknown): value is AbortSignal {
  const signal = value as Partial<AbortSignal> | null;
  return typeof signal === "object" && signal !== null &&
    typeof signal.aborted === "boolean" &&
    typeof signal.addEventListener === "function";
}

/** What stands in for the reasons that polyfills do not have. */
const defaultReasonOf = perObject(() => AbortSignal.abort().reason);

/** Why `signal` has aborted: always the same value, so that it can be compared. */
export function reasonOf(signal: Signal): unknown {
  return signal.reason !== undefined ? signal.reason : defaultReasonOf(signal);
}

/**
 * A signal that was handed out is read without passing through its maker. After
 * a stalled event loop that read may come before any timer, so it judges too.
 */
export function judgeWhenRead(signal: AbortSignal, judge: () => void): void {
  const judged = <T>(read: () => T) => () => (judge(), read());
  const inherited = (name: "aborted" | "reason") => {
    const { get } = Object.getOwnPropertyDescriptor(
      AbortSignal.prototype,
      name,
    )!;
    return judged(get!.bind(signal));
  };
  Object.defineProperties(signal, {
    aborted: { get: inherited("aborted") },
    reason: { get: inherited("reason") },
    throwIfAborted: { value: judged(signal.throwIfAborted.bind(signal)) },
  });
}
