/**
 * Decides what the caller of idempotent work gets: the result of its own work, a copy of the first
 * call's result, or a refusal.
 */

import type { JobOutcome } from "./outcome.ts";
import type { StoredEntry } from "./run.ts";

/**
 * Builds what a call gets if it has not run the work itself. For example, `idempotent()` refuses a
 * call with an error response, and `runIdempotent()` throws.
 */
export interface OutcomePresenter<R> {
  /** Returns a copy of the first call's result, or refuses if only its status could be stored. */
  replay(entry: StoredEntry): R;
  refuse(reason: "KEY_REUSED" | "IN_PROGRESS" | "UNAVAILABLE"): R;
}

/**
 * Converts `outcome` to the caller's result, or throws the error of the caller's work. A stored
 * result is replayed only if its call had the same `fingerprint`, and otherwise the call is
 * refused.
 */
export function toCallerResultOrThrow<R>(
  outcome: JobOutcome<R>,
  fingerprint: string,
  { replay, refuse }: OutcomePresenter<R>,
): R {
  switch (outcome.type) {
    case "returned":
      return outcome.result;
    case "threw":
      throw outcome.error;
    case "found":
      return outcome.entry.fingerprint === fingerprint
        ? replay(outcome.entry)
        : refuse("KEY_REUSED");
    case "busy":
      return refuse("IN_PROGRESS");
    case "unavailable":
      return refuse("UNAVAILABLE");
  }
}
