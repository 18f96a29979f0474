/** Lets a tracer run around the steps that explain where a request spent its time. */

/** A step of the library. This type is internal, so it can change in any release. */
export type TracedOperation =
  | TracedCall
  /** A callback runs under a lock. `heldLock` belongs to the first of its keys. */
  | { readonly name: "scope"; readonly heldLock: object }
  /** A shared timer fires, or a notification arrives. That work belongs to no single caller. */
  | { readonly name: "background" };

/** A call that may wait for a lock. It includes all its attempts. */
export type TracedCall =
  & {
    /** The client or the backend. */
    readonly target: object;
    readonly keys: string | readonly string[];
    readonly settings?: object;
  }
  & (
    /** `lock` is the handle that gets the lock, if the result is only `true` or `false`. */
    | { readonly name: "acquire"; readonly lock?: object }
    | { readonly name: "once"; hasRun(): boolean }
    | { readonly name: "idempotent"; readonly fingerprint: string }
  );

/** Calls `run` exactly once and synchronously, and returns or throws what it does. */
export type Tracer = <T>(operation: TracedOperation, run: () => T) => T;

let tracer: Tracer | undefined;

/** Sets the tracer of this process. Returns a function that removes it, unless it was replaced. */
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

/** Wraps the user's function in a step. Without a tracer, it adds no frame to their stack traces. */
export function wrapWithTracing<T>(
  operation: TracedOperation,
  run: () => T,
): () => T {
  return tracer === undefined ? run : () => runTraced(operation, run);
}
