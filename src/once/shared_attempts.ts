/**
 * Lets the callers of one process share an attempt: the first caller makes it, and the
 * others get its outcome.
 */

import { reasonOf, type Signal, unlessAborted } from "../core/util/aborts.ts";
import { perObject } from "../core/util/per_object.ts";
import { type Backend, clockOf } from "../core/backend/backend.ts";
import type { LockNotAcquiredError } from "../core/common/errors.ts";
import { noAnswer, responseMs, withTimeout } from "../core/backend/timeout.ts";

/** How an attempt ended. */
export type Outcome =
  | { readonly type: "done"; readonly value: unknown }
  | { readonly type: "failed"; readonly error: unknown }
  /** The lock was taken for as long as the caller would wait. */
  | { readonly type: "taken"; readonly error: LockNotAcquiredError }
  /** The server failed for as long as the caller would wait, and the function has not run. */
  | { readonly type: "overdue"; readonly error: unknown }
  /** The signal of the caller aborted. */
  | { readonly type: "aborted"; readonly error: unknown };

/** How long a caller waits. */
export interface CallerTerms {
  readonly waitMs: number;
  readonly signal?: Signal | undefined;
}

/** What an attempt tells those who share it. */
export interface Progress {
  /** To be called if there is no result yet. Only then is a caller refused that does not wait. */
  readonly begin: () => void;
  /** To be called if callers that come from now on are to make an attempt of their own. */
  readonly retire: () => void;
  /** The last error of the server before `begin()`. */
  error?: unknown;
  /** The `start` of an earlier attempt, if one of its callers waits for this one. */
  inherited: Baseline | undefined;
  /** Set at the first answer. Before that, later callers must not take over `inherited`. */
  start?: Baseline;
}

/** How things stood when callers began to wait. */
export interface Baseline {
  /** The id of the old result, if there was one. Any other result is theirs. */
  readonly seen: string | undefined;
}

/** An attempt that is under way. */
interface Attempt {
  readonly progress: Progress;
  /** Resolves when it is known that there is no result yet. */
  readonly begun: Promise<void>;
  readonly outcome: Promise<Outcome>;
}

/** The attempts for each backend, by key. */
const attemptsOf = perObject(() => new Map<string, Attempt>());

/**
 * The outcome of the attempt for `key` that is under way, or of a new one.
 *
 * @param make Makes an attempt that waits for `waitMs`, and never rejects.
 * @returns `undefined` if the attempt of another caller took too long.
 * @throws The signal's reason, or the error of a server that holds up the attempt of another
 * caller, as a rejection.
 */
export async function shareAttempt(
  backend: Backend,
  key: string,
  { waitMs, signal }: CallerTerms,
  make: (waitMs: number, progress: Progress) => Promise<Outcome>,
): Promise<Outcome | undefined> {
  const clock = clockOf(backend);
  const until = clock.now() + waitMs;
  const leftMs = () => Math.max(0, until - clock.now());
  const all = attemptsOf(backend);
  let start: Baseline | undefined;
  for (;;) {
    if (signal?.aborted) throw reasonOf(signal);
    const other = all.get(key);
    if (other === undefined) break;
    other.progress.inherited ??= start;
    const limitMs = leftMs() + responseMs(backend);
    const shared = withTimeout(backend, limitMs, other.begun, () => {
      throw other.progress.error ??
        noAnswer(backend, "read the result of", key, limitMs);
    }).then(() =>
      withTimeout(backend, leftMs(), other.outcome, () => undefined)
    );
    const outcome = await unlessAborted(signal, shared);
    // If the other caller gave up, this one may still have time.
    const hasGivenUp = outcome?.type === "taken" ||
      outcome?.type === "aborted" ||
      outcome?.type === "overdue" && leftMs() > 0;
    if (!hasGivenUp) return outcome;
    start = other.progress.start ?? start;
  }
  let begin = () => {};
  const begun = new Promise<void>((resolve) => begin = resolve);
  const retire = () => {
    if (all.get(key)?.progress === progress) all.delete(key);
  };
  const progress: Progress = { begin, retire, inherited: start };
  const outcome = make(leftMs(), progress).finally(() => {
    // Before the outcome is known, so that later callers make a new attempt.
    retire();
    begin();
  });
  all.set(key, { progress, begun, outcome });
  return await outcome;
}

/** Resolves when no first read for `key` is under way that a new caller would share. */
export async function waitForRead(
  backend: Backend,
  key: string,
): Promise<void> {
  const attempt = attemptsOf(backend).get(key);
  if (attempt === undefined) return;
  await withTimeout(backend, responseMs(backend), attempt.begun, () => {});
}
