/** Decides what a caller gets: its own result, a copy of the first one, or a refusal. */

import type { JobOutcome } from "./outcome.ts";
import type { StoredEntry } from "./run.ts";

/** How a public function presents the outcome of a call that has not run its work. */
export interface OutcomePresenter<R> {
  /** Returns a copy of the first result, or refuses the call if `entry` has no content. */
  replay(entry: StoredEntry): R;
  refuse(reason: "KEY_REUSED" | "IN_PROGRESS" | "UNAVAILABLE"): R;
}

/** Returns what the call with this `fingerprint` gets, or throws the error of its work. */
export function presentOutcomeOrThrow<R>(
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
