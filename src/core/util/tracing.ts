/**
 * Lets a tracer wrap the library's operations, so that a trace shows where a request spent its
 * time.
 */

/** An operation that a tracer can wrap. This type is internal, so it can change in any release. */
export type TracedOperation =
  | TracedCall
  /**
   * A callback runs under a lock. If the lock has several keys, `heldLock` is that of the first.
   */
  | { readonly name: "scope"; readonly heldLock: object }
  /** A shared timer fires, or a notification arrives. That work belongs to no single caller. */
  | { readonly name: "background" };

/** A call that may wait for a lock. All attempts of the call count as one traced operation. */
export type TracedCall =
  & {
    /** The client or the backend. */
    readonly target: object;
    readonly keys: string | readonly string[];
    readonly settings?: object;
  }
  & (
    /**
     * `lock` is set if the call returns only `true` or `false`. It is the handle that gets the
     * lock.
     */
    | { readonly name: "acquire"; readonly lock?: object }
    | { readonly name: "once"; hasRun(): boolean }
    | { readonly name: "idempotent"; readonly fingerprint: string }
  );

/**
 * Wraps an operation. A tracer must call `run` exactly once and synchronously, and must pass on its
 * result or exception.
 */
export type Tracer = <T>(operation: TracedOperation, run: () => T) => T;

let tracer: Tracer | undefined;

/**
 * Sets the tracer of this process. Returns a function that removes this tracer, unless another one
 * has replaced it by then.
 */
export function setTracer(newTracer: Tracer): () => void {
  tracer = newTracer;
  return () => {
    if (tracer === newTracer) tracer = undefined;
  };
}

/** Calls `run`, inside the tracer if there is one. */
export function runTraced<T>(operation: TracedOperation, run: () => T): T {
  return tracer === undefined ? run() : tracer(operation, run);
}

/**
 * Returns a function that calls the user's function `run` inside the tracer. Without a tracer, it
 * returns `run` itself, so that the user's stack traces get no extra frame.
 */
export function wrapWithTracing<T>(
  operation: TracedOperation,
  run: () => T,
): () => T {
  return tracer === undefined ? run : () => runTraced(operation, run);
}
