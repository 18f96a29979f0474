/**
 * Recognizes generator functions. A lock can't protect one, because the call returns, and the lock
 * is released, before the generator's body runs.
 */

/** Whether `fn` is a generator function, synchronous or not. */
export function isGeneratorFunction(fn: unknown): boolean {
  const tag = Object(fn)[Symbol.toStringTag];
  return tag === "GeneratorFunction" || tag === "AsyncGeneratorFunction";
}
