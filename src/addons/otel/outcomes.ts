/** Describes how a step ended. Dashboards depend on these words, so they never change. */

import { LockError, LockNotAcquiredError } from "../../core/common/errors.ts";
import type { Settings } from "../../core/common/settings.ts";
import { isFromShutdown } from "../../core/hold/registry.ts";
import { reasonOf } from "../../core/util/aborts.ts";
import type { CallStep } from "../../core/util/steps.ts";
import type { JobOutcome } from "../idempotency/shared/outcome.ts";
import { settle } from "../idempotency/shared/settle.ts";
import type { AttemptOutcome } from "../../api/once/shared_attempts.ts";

/** The attributes that a step gets at its end. With an `error.type`, its span is an error. */
export type Ending = {
  readonly "lock.outcome":
    | "acquired"
    | "released"
    | "handed_over"
    | "ran"
    | "replayed"
    | "refused"
    | "cancelled"
    | "lost"
    | "failed";
  readonly "lock.reason"?: string;
  readonly "error.type"?: string;
};

/** Describes an error. It leaves out the message, because that contains the key. */
export function endingOfError(error: unknown, step?: CallStep): Ending {
  const { signal } = (step?.settings ?? {}) as Partial<Settings>;
  const isAborted = signal?.aborted && error === reasonOf(signal);
  if (isAborted || isFromShutdown(error)) return ending("cancelled");
  if (error instanceof LockNotAcquiredError) return ending("refused");
  const type = error instanceof LockError ? error.code : "_OTHER";
  if (type !== "LOCK_LOST") return { ...ending("failed"), "error.type": type };
  return { ...ending("lost", Object(error).reason), "error.type": type };
}

/** Describes the result of a call that got no lock. An error of the user's function is not ours. */
export function endingOfResult(result: unknown, step: CallStep): Ending {
  if (step.name === "acquire") {
    return ending(typeof result === "string" ? "replayed" : "refused");
  }
  if (step.name === "once") {
    const outcome = result as AttemptOutcome | undefined;
    if (step.hasRun()) return ending("ran");
    if (outcome?.type === "done") return ending("replayed");
    if (outcome === undefined) return ending("refused");
    return endingOfError(outcome.error, step);
  }
  const outcome = result as JobOutcome<Ending>;
  if (outcome.type === "returned" || outcome.type === "threw") {
    return ending("ran");
  }
  const refuse = (reason: string) =>
    reason === "UNAVAILABLE"
      ? { ...ending("failed"), "error.type": reason }
      : ending("refused", reason);
  return settle(outcome, step.fingerprint, {
    replay: ({ base64 }) =>
      base64 === undefined ? refuse("RESPONSE_GONE") : ending("replayed"),
    refuse,
  });
}

/** Returns an ending that is not an error. */
export function ending(
  outcome: Ending["lock.outcome"],
  reason?: string,
): Ending {
  return { "lock.outcome": outcome, ...reason && { "lock.reason": reason } };
}
