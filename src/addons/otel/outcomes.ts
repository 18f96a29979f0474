/** Describes how a step ended. Dashboards depend on these words, so they never change. */

import { LockError, LockNotAcquiredError } from "../../core/common/errors.ts";
import type { Settings } from "../../core/common/settings.ts";
import { isFromShutdown } from "../../core/hold/registry.ts";
import { abortReasonOf } from "../../core/util/aborts.ts";
import type { TracedCall } from "../../core/util/tracing.ts";
import type { JobOutcome } from "../idempotency/shared/outcome.ts";
import { presentOutcomeOrThrow } from "../idempotency/shared/present.ts";
import type { AttemptOutcome } from "../../api/once/shared_attempts.ts";

/** The attributes that a step gets at its end. With an `error.type`, its span is an error. */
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

/** Describes an error. It leaves out the message, because that contains the key. */
export function describeErrorOutcome(
  error: unknown,
  operation?: TracedCall,
): OutcomeAttributes {
  const { signal } = (operation?.settings ?? {}) as Partial<Settings>;
  const isAborted = signal?.aborted && error === abortReasonOf(signal);
  if (isAborted || isFromShutdown(error)) return describeOutcome("cancelled");
  if (error instanceof LockNotAcquiredError) return describeOutcome("refused");
  const type = error instanceof LockError ? error.code : "_OTHER";
  if (type !== "LOCK_LOST") {
    return { ...describeOutcome("failed"), "error.type": type };
  }
  return {
    ...describeOutcome("lost", Object(error).reason),
    "error.type": type,
  };
}

/** Describes the result of a call that got no lock. An error of the user's function is not ours. */
export function describeResultOutcome(
  result: unknown,
  operation: TracedCall,
): OutcomeAttributes {
  if (operation.name === "acquire") {
    return describeOutcome(typeof result === "string" ? "replayed" : "refused");
  }
  if (operation.name === "once") {
    const outcome = result as AttemptOutcome | undefined;
    if (operation.hasRun()) return describeOutcome("ran");
    if (outcome?.type === "done") return describeOutcome("replayed");
    if (outcome === undefined) return describeOutcome("refused");
    return describeErrorOutcome(outcome.error, operation);
  }
  const outcome = result as JobOutcome<OutcomeAttributes>;
  if (outcome.type === "returned" || outcome.type === "threw") {
    return describeOutcome("ran");
  }
  const describeRefusal = (reason: string) =>
    reason === "UNAVAILABLE"
      ? { ...describeOutcome("failed"), "error.type": reason }
      : describeOutcome("refused", reason);
  return presentOutcomeOrThrow(outcome, operation.fingerprint, {
    replay: ({ base64 }) =>
      base64 === undefined
        ? describeRefusal("RESPONSE_GONE")
        : describeOutcome("replayed"),
    refuse: describeRefusal,
  });
}

/** Returns an ending that is not an error. */
export function describeOutcome(
  outcome: OutcomeAttributes["lock.outcome"],
  reason?: string,
): OutcomeAttributes {
  return { "lock.outcome": outcome, ...reason && { "lock.reason": reason } };
}
