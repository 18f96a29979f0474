/** Uses `once()` to either run the work of a call and store its result, or find a stored one. */

import type { LockTarget } from "../../../api/connect.ts";
import { LockError, LockLostError } from "../../../core/common/errors.ts";
import { startWithin } from "../../../core/util/platform.ts";
import { runOnce } from "../../../api/once.ts";
import type { StoredEntry, WorkRun } from "./run.ts";
import type { SharedSettings } from "./settings.ts";
import { explainUnstored } from "./unstored.ts";

/** How long a caller waits for its result to be stored. The library keeps trying afterwards. */
const STORE_MS = 5_000;

/** A call that needs protection. */
export interface Job<R> {
  readonly on: LockTarget;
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
type OnceEnding =
  | { readonly type: "found"; readonly entry: StoredEntry }
  | { readonly type: "busy" }
  /** The run left nothing to store. */
  | { readonly type: "not-stored" }
  | { readonly type: "failed"; readonly error: unknown };

/** Ends a run without a result, because `once()` would give any result to the waiting calls. */
class NotStored extends Error {}

/** Returns the outcome of a call that has run the work. */
function outcomeOf<R>(run: WorkRun<R>): JobOutcome<R> {
  if (run.type === "threw") return run;
  return { type: "returned", result: run.result };
}

/** Runs the work, unless its key is in use. */
export function runOrFind<R>(job: Job<R>): Promise<JobOutcome<R>> {
  return new Promise((resolve, reject) => {
    let timer: ReturnType<typeof setTimeout> | undefined;
    const onRun = (run: WorkRun<R>) => {
      const deliver = () => resolve(outcomeOf(run));
      // A stalled lock server must not keep a result from its caller.
      if (run.type !== "threw") timer = setTimeout(deliver, STORE_MS);
    };
    const start = () =>
      attemptUntilSettled(job, onRun)
        .then(resolve, reject)
        .finally(() => clearTimeout(timer));
    startWithin(job.settings.waitUntil, start);
  });
}

/** Looks for another call with this key, and never runs the work. */
export async function find<R>(job: Job<R>): Promise<JobOutcome<R> | undefined> {
  const runNothing = () => Promise.reject(new NotStored());
  const attempt = await attemptOnce(job, runNothing, job.settings.waitMs);
  if (attempt.type === "failed") return unavailable(job, attempt.error);
  return attempt.type === "not-stored" ? undefined : attempt;
}

/** @param onRun Gets the work's run before its result is stored. */
async function attemptUntilSettled<R>(
  job: Job<R>,
  onRun: (run: WorkRun<R>) => void,
): Promise<JobOutcome<R>> {
  const until = performance.now() + job.settings.waitMs;
  let ownRun: WorkRun<R> | undefined;
  const run = async () => {
    ownRun = await job.run();
    onRun(ownRun);
    return ownRun;
  };
  for (let { waitMs } = job.settings;;) {
    const attempt = await attemptOnce(job, run, waitMs);
    if (ownRun !== undefined) return await afterOwnRun(job, ownRun, attempt);
    if (attempt.type === "failed") return unavailable(job, attempt.error);
    if (attempt.type !== "not-stored") return attempt;
    // Calls in one process share a run. That one has left nothing to replay, so it is our turn.
    waitMs = Math.max(0, until - performance.now());
  }
}

/** Calls `run` under the lock and stores its result, unless the key is in use. It never rejects. */
async function attemptOnce<R>(
  { on, identity, settings }: Job<R>,
  run: () => WorkRun<R> | Promise<WorkRun<R>>,
  waitMs: number,
): Promise<OnceEnding> {
  let keepMs = 0;
  const toEntry = async () => {
    const finished = await run();
    if (finished.type !== "final") throw new NotStored();
    keepMs = finished.keepMs;
    return finished.entry;
  };
  const options = {
    keepMs: () => keepMs,
    waitMs,
    ttlMs: settings.ttlMs,
    throwOnFail: false,
  };
  try {
    const entry = await runOnce(
      on,
      identity.key,
      toEntry,
      options,
      // The work doesn't see the lock's signal, so its result is complete even after an abort.
      "uncancellable",
    ) as StoredEntry | null;
    return entry === null ? { type: "busy" } : { type: "found", entry };
  } catch (error) {
    if (error instanceof NotStored) return { type: "not-stored" };
    return { type: "failed", error };
  }
}

/**
 * Returns the outcome of a call that has run the work. Its caller gets the result even if
 * the lock server has failed, because an error would only make it ask for the work again.
 */
async function afterOwnRun<R>(
  job: Job<R>,
  run: WorkRun<R>,
  attempt: OnceEnding,
): Promise<JobOutcome<R>> {
  if (run.type !== "threw" && attempt.type === "failed") {
    if (run.type === "final") explainUnstored(job.on, attempt.error);
    job.settings.report(attempt.error);
    // Unless a retry has taken the key since, it is not too late to prevent a second run.
    if (attempt.error instanceof LockLostError) {
      await attemptOnce(job, () => run, 0);
    }
  }
  if (run.type === "final") await job.onFinalRun?.(run.keepMs);
  return outcomeOf(run);
}

/** Reports a failure of the lock server. Any other error is a mistake in the program, and is thrown. */
function unavailable<R>(
  { settings }: Job<R>,
  error: unknown,
): JobOutcome<R> {
  if (!(error instanceof LockError)) throw error;
  settings.report(error);
  return { type: "unavailable" };
}
