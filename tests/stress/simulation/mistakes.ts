/** Mistakes to plant in the library. That the schedules find them shows that they can find others. */
import type { Sources } from "./program.ts";

/** What is replaced in its bundle, and by what. */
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

/** `sources` with one of them. */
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
