/**
 * Plants mistakes in the library. The schedules must find each of them, which shows that they could
 * also find a real one.
 */
import type { Sources } from "./program.ts";

/** For each mistake, a pattern in the library's bundle and its replacement. */
export const MISTAKES = {
  "no margin for clocks that drift": [
    /DRIFT_FACTOR = 0.01/,
    "DRIFT_FACTOR = 0",
  ],
  "a sleep is not noticed": [
    /Math.max\(passedMs, passedByWallMs\)/,
    "passedMs",
  ],
  "a waiter is notified where nobody is subscribed": [
    /mine or\s+redis.pcall\("PUBSUB", "NUMSUB", channel\)\[2\]/,
    `mine or redis.pcall("PUBLISH", channel, message)`,
  ],
  "a replica is believed": [/if refusal then/, "if false then"],
  "a release that a failover lost is not repeated": [
    /onReconnect\(\w+, \(\) => this.search\(\)\)/,
    "",
  ],
  "an attempt without an answer is not cleaned up": [
    /isVote && mayBeDone\(/,
    "isVote && false && mayBeDone(",
  ],
  "a release that was sent twice counts as a loss": [
    /return epoch === .*resends\?\.\(\)/,
    "return true",
  ],
} as const satisfies Record<string, readonly [RegExp, string]>;

/** Returns `sources` with the named mistake planted. */
export function withMistake(
  sources: Sources,
  name: keyof typeof MISTAKES,
): Sources {
  return plant(sources, MISTAKES[name]);
}

/** Returns `sources` with the text that matches `right` replaced by `wrong`. */
export function plant(
  sources: Sources,
  [right, wrong]: readonly [RegExp, string],
): Sources {
  if (!right.test(sources.library)) throw new Error(`Cannot find ${right}`);
  return { ...sources, library: sources.library.replace(right, wrong) };
}
