/**
 * Builds the attributes that say how a traced call or hold ended. Users' dashboards depend on their
 * names and values, so don't change them.
 */

import { LockError, LockNotAcquiredError } from "../../core/common/errors.ts";
import type { Settings } from "../../core/common/settings.ts";
import { isFromShutdown } from "../../core/hold/registry.ts";
import { abortReasonOf } from "../../core/util/aborts.ts";
import type { TracedCall } from "../../core/util/tracing.ts";
import type { JobOutcome } from "../idempotency/shared/outcome.ts";
import { toCallerResultOrThrow } from "../idempotency/shared/present.ts";
import type { AttemptOutcome } from "../../api/once/shared_attempts.ts";

/** The attributes that a span gets when it ends. With an `error.type`, its status is an error. */
export type OutcomeAttributes = {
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

/**
 * Returns the attributes for the span of a call or a held lock that ended with `error`. They leave
 * out the error's message, because it contains the lock's key.
 */
export function attributesForError(
  error: unknown,
  operation?: TracedCall,
): OutcomeAttributes {
  const { signal } = (operation?.settings ?? {}) as Partial<Settings>;
  const isAborted = signal?.aborted && error === abortReasonOf(signal);
  if (isAborted || isFromShutdown(error)) {
    return attributesForOutcome("cancelled");
  }
  if (error instanceof LockNotAcquiredError) {
    return attributesForOutcome("refused");
  }
  const type = error instanceof LockError ? error.code : "_OTHER";
  if (type !== "LOCK_LOST") {
    return { ...attributesForOutcome("failed"), "error.type": type };
  }
  return {
    ...attributesForOutcome("lost", Object(error).reason),
    "error.type": type,
  };
}

/**
 * Returns the attributes for a call that resolved with something other than a lock. If the user's
 * function threw, the outcome is still `ran`, because the locking didn't fail.
 */
export function attributesForResult(
  result: unknown,
  operation: TracedCall,
): OutcomeAttributes {
  if (operation.name === "acquire") {
    return attributesForOutcome(
      typeof result === "string" ? "replayed" : "refused",
    );
  }
  if (operation.name === "once") {
    const outcome = result as AttemptOutcome | undefined;
    if (operation.hasRun()) return attributesForOutcome("ran");
    if (outcome?.type === "done") return attributesForOutcome("replayed");
    if (outcome === undefined) return attributesForOutcome("refused");
    return attributesForError(outcome.error, operation);
  }
  const outcome = result as JobOutcome<OutcomeAttributes>;
  if (outcome.type === "returned" || outcome.type === "threw") {
    return attributesForOutcome("ran");
  }
  const attributesForRefusal = (reason: string) =>
    reason === "UNAVAILABLE"
      ? { ...attributesForOutcome("failed"), "error.type": reason }
      : attributesForOutcome("refused", reason);
  return toCallerResultOrThrow(outcome, operation.fingerprint, {
    replay: ({ base64 }) =>
      base64 === undefined
        ? attributesForRefusal("RESPONSE_GONE")
        : attributesForOutcome("replayed"),
    refuse: attributesForRefusal,
  });
}

/** Returns the attributes for `outcome` and `reason`, without an `error.type`. */
export function attributesForOutcome(
  outcome: OutcomeAttributes["lock.outcome"],
  reason?: string,
): OutcomeAttributes {
  return { "lock.outcome": outcome, ...reason && { "lock.reason": reason } };
}
