/** Uses `once()` to either run the work of a call and store its result, or find a stored one. */

import type { LockTarget } from "../../../api/connect.ts";
import { LockError, LockLostError } from "../../../core/common/errors.ts";
import { startWithWaitUntil } from "../../../core/util/platform.ts";
import { runOnce } from "../../../api/once.ts";
import type { StoredEntry, WorkRun } from "./run.ts";
import type { SharedSettings } from "./settings.ts";
import { appendUnstoredWarning } from "./unstored.ts";

/** How long a caller waits for its result to be stored. The library keeps trying afterwards. */
const STORE_TIMEOUT_MS = 5_000;

/** A call that needs protection. */
export interface Job<R> {
  readonly target: LockTarget;
  readonly identity: { readonly key: string };
  /** Runs the work, and prepares its result for storing. It must not reject. */
  readonly run: () => Promise<WorkRun<R>>;
  readonly settings: SharedSettings;
  /** Called after a run whose result is to be replayed for `keepMs`. It must not reject. */
  readonly onFinalRun?: (keepMs: number) => Promise<void>;
}

/** What became of a call. Only in the first two cases has it run the work. */
export type JobOutcome<R> =
  | { readonly type: "returned"; readonly result: R }
  | { readonly type: "threw"; readonly error: unknown }
  /** Another call with this key has finished. */
  | { readonly type: "found"; readonly entry: StoredEntry }
  /** Another call with this key is still running after `waitMs`. */
  | { readonly type: "busy" }
  /** The lock server has failed. */
  | { readonly type: "unavailable" };

/** How a call of `once()` ended. The run that it describes may be that of another call. */
type AttemptResult =
  | { readonly type: "found"; readonly entry: StoredEntry }
  | { readonly type: "busy" }
  /** The run left nothing to store. */
  | { readonly type: "not-stored" }
  | { readonly type: "failed"; readonly error: unknown };

/** Ends a run without a result, because `once()` would give any result to the waiting calls. */
class NothingToStore extends Error {}

/** Returns the outcome of a call that has run the work. */
function toJobOutcome<R>(run: WorkRun<R>): JobOutcome<R> {
  if (run.type === "threw") return run;
  return { type: "returned", result: run.result };
}

/** Runs the work, unless its key is in use. */
export function runOrFindResult<R>(job: Job<R>): Promise<JobOutcome<R>> {
  return new Promise((resolve, reject) => {
    let timer: ReturnType<typeof setTimeout> | undefined;
    const onRun = (run: WorkRun<R>) => {
      const resolveWithResult = () => resolve(toJobOutcome(run));
      // A stalled lock server must not keep a result from its caller.
      if (run.type !== "threw") {
        timer = setTimeout(resolveWithResult, STORE_TIMEOUT_MS);
      }
    };
    const start = () =>
      attemptUntilDecided(job, onRun)
        .then(resolve, reject)
        .finally(() => clearTimeout(timer));
    startWithWaitUntil(job.settings.waitUntil, start);
  });
}

/** Looks for another call with this key, and never runs the work. */
export async function findWithoutRunning<R>(
  job: Job<R>,
): Promise<JobOutcome<R> | undefined> {
  const runNothing = () => Promise.reject(new NothingToStore());
  const attempt = await tryRunAndStore(job, runNothing, job.settings.waitMs);
  if (attempt.type === "failed") {
    return reportUnavailableOrThrow(job, attempt.error);
  }
  return attempt.type === "not-stored" ? undefined : attempt;
}

/** @param onRun Gets the work's run before its result is stored. */
async function attemptUntilDecided<R>(
  job: Job<R>,
  onRun: (run: WorkRun<R>) => void,
): Promise<JobOutcome<R>> {
  const deadline = performance.now() + job.settings.waitMs;
  let ownRun: WorkRun<R> | undefined;
  const runAndRecord = async () => {
    ownRun = await job.run();
    onRun(ownRun);
    return ownRun;
  };
  for (let { waitMs } = job.settings;;) {
    const attempt = await tryRunAndStore(job, runAndRecord, waitMs);
    if (ownRun !== undefined) return await finishOwnRun(job, ownRun, attempt);
    if (attempt.type === "failed") {
      return reportUnavailableOrThrow(job, attempt.error);
    }
    if (attempt.type !== "not-stored") return attempt;
    // Calls in one process share a run. That one has left nothing to replay, so it is our turn.
    waitMs = Math.max(0, deadline - performance.now());
  }
}

/** Calls `run` under the lock and stores its result, unless the key is in use. It never rejects. */
async function tryRunAndStore<R>(
  { target, identity, settings }: Job<R>,
  run: () => WorkRun<R> | Promise<WorkRun<R>>,
  waitMs: number,
): Promise<AttemptResult> {
  let keepMs = 0;
  const runAndGetEntry = async () => {
    const workRun = await run();
    if (workRun.type !== "final") throw new NothingToStore();
    keepMs = workRun.keepMs;
    return workRun.entry;
  };
  const options = {
    keepMs: () => keepMs,
    waitMs,
    ttlMs: settings.ttlMs,
    throwOnFail: false,
  };
  try {
    const entry = await runOnce(
      target,
      identity.key,
      runAndGetEntry,
      options,
      // The work doesn't see the lock's signal, so its result is complete even after an abort.
      "uncancellable",
    ) as StoredEntry | null;
    return entry === null ? { type: "busy" } : { type: "found", entry };
  } catch (error) {
    if (error instanceof NothingToStore) return { type: "not-stored" };
    return { type: "failed", error };
  }
}

/**
 * Returns the outcome of a call that has run the work. Its caller gets the result even if
 * the lock server has failed, because an error would only make it ask for the work again.
 */
async function finishOwnRun<R>(
  job: Job<R>,
  run: WorkRun<R>,
  attempt: AttemptResult,
): Promise<JobOutcome<R>> {
  if (run.type !== "threw" && attempt.type === "failed") {
    if (run.type === "final") appendUnstoredWarning(job.target, attempt.error);
    job.settings.callOnError(attempt.error);
    // Unless a retry has taken the key since, it is not too late to prevent a second run.
    if (attempt.error instanceof LockLostError) {
      await tryRunAndStore(job, () => run, 0);
    }
  }
  if (run.type === "final") await job.onFinalRun?.(run.keepMs);
  return toJobOutcome(run);
}

/** Reports a failure of the lock server. Any other error is a mistake in the program, and is thrown. */
function reportUnavailableOrThrow<R>(
  { settings }: Job<R>,
  error: unknown,
): JobOutcome<R> {
  if (!(error instanceof LockError)) throw error;
  settings.callOnError(error);
  return { type: "unavailable" };
}
