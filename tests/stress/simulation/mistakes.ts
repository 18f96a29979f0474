/**
 * Plants mistakes in the library. The schedules must find each of them, which shows that they could
 * also find a real one.
 */
import type { Sources } from "./program.ts";

/** A pattern in the library's bundle, and its replacement. */
export type Mistake = readonly [right: RegExp, wrong: string];

/** Returns `sources` with the mistake planted. */
export function plant(sources: Sources, [right, wrong]: Mistake): Sources {
  if (!right.test(sources.library)) throw new Error(`Cannot find ${right}`);
  return { ...sources, library: sources.library.replace(right, wrong) };
}
