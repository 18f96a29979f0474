/** The mistakes that the search of Redis must find. */
import type { Mistake } from "../mistakes.ts";

/** The mistakes by name. */
export const REDIS_MISTAKES = {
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
    /onReconnect\(\w+, \(\) => this.startRemovingOrphans\(\)\)/,
    "",
  ],
  "an attempt without an answer is not cleaned up": [
    /isVote && mayHaveExecuted\(/,
    "isVote && false && mayHaveExecuted(",
  ],
  "a release that was sent twice counts as a loss": [
    /return resendCountBefore === .*resendCount\?\.\(\)/,
    "return true",
  ],
  "a result isn't read under the lock": [
    /findNewResultText\(previous, oldResultId\)/,
    "undefined",
  ],
} as const satisfies Record<string, Mistake>;
