/** Recognizes generators, which a lock can't protect, because their body runs after they return. */

/** Whether `fn` is a generator function, synchronous or not. */
export function isGeneratorFunction(fn: unknown): boolean {
  const tag = Object(fn)[Symbol.toStringTag];
  return tag === "GeneratorFunction" || tag === "AsyncGeneratorFunction";
}
