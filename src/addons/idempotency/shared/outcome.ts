/** Uses `once()` to either run the work of a call and store its result, or find a stored one. */

import type { LockTarget } from "../../../api/connect.ts";
import { LockError, LockLostError } from "../../../core/common/errors.ts";
import { startWithWaitUntil } from "../../../core/util/platform.ts";
import { runOnce } from "../../../api/once.ts";
import type { StoredEntry, WorkRun } from "./run.ts";
import type { SharedSettings } from "./settings.ts";
import { appendResultNotStoredWarning } from "./unstored.ts";

/**
 * After the work has finished, how long we wait for its result to be stored before we give it to
 * the caller anyway. The library then keeps trying to store it in the background.
 */
const STORE_TIMEOUT_MS = 5_000;

/** One call of `runIdempotent()`, or one request to an `idempotent()` middleware. */
export interface Job<R> {
  readonly target: LockTarget;
  readonly identity: { readonly key: string };
  /** Runs the work, and prepares its result for storing. It must not reject. */
  readonly run: () => Promise<WorkRun<R>>;
  readonly settings: SharedSettings;
  /**
   * Called after the work has returned a result that retries should get for `keepMs`. It must not
   * reject.
   */
  readonly onFinalRun?: (keepMs: number) => Promise<void>;
}

/** How a job ended. Only with `returned` and `threw` has this job run the work itself. */
export type JobOutcome<R> =
  | { readonly type: "returned"; readonly result: R }
  | { readonly type: "threw"; readonly error: unknown }
  /** Another call with this key has finished. */
  | { readonly type: "found"; readonly entry: StoredEntry }
  /** Another call with this key is still running after `waitMs`. */
  | { readonly type: "busy" }
  /** The lock server has failed. */
  | { readonly type: "unavailable" };

/**
 * How one call of `once()` ended. Concurrent calls with the same key in one process run only one
 * callback, so `not-stored` or `failed` may come from the callback of another call.
 */
type AttemptResult =
  | { readonly type: "found"; readonly entry: StoredEntry }
  | { readonly type: "busy" }
  /** The work threw, or returned a result that must not be replayed. */
  | { readonly type: "not-stored" }
  | { readonly type: "failed"; readonly error: unknown };

/**
 * Thrown inside the callback of `once()` if the work threw, or if retries must not get its result.
 * The callback can't just return, because `once()` would give any returned value to the waiting
 * calls.
 */
class NothingToStore extends Error {}

/** Returns the outcome of a call that has run the work. */
function toJobOutcome<R>(run: WorkRun<R>): JobOutcome<R> {
  if (run.type === "threw") return run;
  return { type: "returned", result: run.result };
}

/**
 * Runs the job's work and stores its result, unless another call with the same key has stored a
 * result or is still running. If the work throws or the lock server fails, this resolves with a
 * `JobOutcome` that says so, instead of rejecting.
 */
export function runOrFindResult<R>(job: Job<R>): Promise<JobOutcome<R>> {
  return new Promise((resolve, reject) => {
    let timer: ReturnType<typeof setTimeout> | undefined;
    const onRun = (run: WorkRun<R>) => {
      const resolveWithResult = () => resolve(toJobOutcome(run));
      // If storing the result stalls, give the result to the caller anyway.
      if (run.type !== "threw") {
        timer = setTimeout(resolveWithResult, STORE_TIMEOUT_MS);
      }
    };
    const start = () =>
      runOrWaitForResult(job, onRun)
        .then(resolve, reject)
        .finally(() => clearTimeout(timer));
    startWithWaitUntil(job.settings.waitUntil, start);
  });
}

/**
 * Like `runOrFindResult()`, but never runs the work. Returns `undefined` if no call with this key
 * has stored a result or is still running.
 */
export async function waitForResultWithoutRunning<R>(
  job: Job<R>,
): Promise<JobOutcome<R> | undefined> {
  const runNothing = () => Promise.reject(new NothingToStore());
  const attempt = await tryRunAndStore(job, runNothing, job.settings.waitMs);
  if (attempt.type === "failed") {
    return reportLockErrorOrRethrow(job, attempt.error);
  }
  return attempt.type === "not-stored" ? undefined : attempt;
}

/**
 * Calls `once()` until this job has run the work itself, has found a stored result, has waited for
 * `waitMs` in vain, or has failed.
 *
 * @param onRun Called when this job's work has finished, before its result is stored.
 */
async function runOrWaitForResult<R>(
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
    if (ownRun !== undefined) {
      return await handleStoreFailureAndFinish(job, ownRun, attempt);
    }
    if (attempt.type === "failed") {
      return reportLockErrorOrRethrow(job, attempt.error);
    }
    if (attempt.type !== "not-stored") return attempt;
    // Instead of running our work, `once()` waited for a concurrent call in this process, and that
    // call stored no result. Try again with what is left of `waitMs`, so that our work can run.
    waitMs = Math.max(0, deadline - performance.now());
  }
}

/**
 * Calls `run` under the lock and stores its result, unless another call with the same key has
 * stored a result or is still running after `waitMs`. It never rejects.
 */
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
 * Returns the outcome of a job that has run the work itself. If the lock server has failed, this
 * passes that error to `onError`, and the caller still gets the result. Throwing would only make
 * the caller retry work that is already done.
 */
async function handleStoreFailureAndFinish<R>(
  job: Job<R>,
  run: WorkRun<R>,
  attempt: AttemptResult,
): Promise<JobOutcome<R>> {
  if (run.type !== "threw" && attempt.type === "failed") {
    if (run.type === "final") {
      appendResultNotStoredWarning(job.target, attempt.error);
    }
    job.settings.callOnError(attempt.error);
    // If the lock was lost before the result was stored, acquire it again, only to store that
    // result. Unless a retry has taken the key in the meantime, this still prevents a second run.
    if (attempt.error instanceof LockLostError) {
      await tryRunAndStore(job, () => run, 0);
    }
  }
  if (run.type === "final") await job.onFinalRun?.(run.keepMs);
  return toJobOutcome(run);
}

/**
 * Passes a `LockError` to `onError`, and returns `{ type: "unavailable" }`. Any other error is a
 * mistake in the program, and is rethrown.
 */
function reportLockErrorOrRethrow<R>(
  { settings }: Job<R>,
  error: unknown,
): JobOutcome<R> {
  if (!(error instanceof LockError)) throw error;
  settings.callOnError(error);
  return { type: "unavailable" };
}
