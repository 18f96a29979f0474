/** Provides the `signal` and the `holdUntil()` that the callback of `streamWithLock()` gets. */

import { installSignalReadHook, onAbort } from "../../../core/util/aborts.ts";

const TOO_LATE_MESSAGE =
  "holdUntil() was called after the lock's release, so this work has no lock. Call it before the body ends";

/** The user's work for one response: its signal, and the promises that delay the lock's release. */
export class StreamWork {
  readonly #abortController = new AbortController();
  /** The promises from `holdUntil()` that `waitForWorkAndFinish()` has not waited for yet. */
  readonly #pendingWork: Promise<unknown>[] = [];
  #isTooLateToHold = false;
  #removeCallerAbortListener = () => {};

  /** Tells the work to stop. */
  readonly signal: AbortSignal = this.#abortController.signal;

  /** Whether a promise from `holdUntil()` has yet to be awaited. */
  get hasPendingWork(): boolean {
    return this.#pendingWork.length > 0;
  }

  abort(reason: unknown): void {
    this.#abortController.abort(reason);
  }

  /**
   * Makes `this.signal` abort when `lockSignal` or `callerSignal` aborts. Once
   * `waitForWorkAndFinish()` has finished, `callerSignal` is ignored.
   */
  followAbortSignals(
    lockSignal: AbortSignal,
    callerSignal: AbortSignal | undefined,
  ): void {
    // After the process was paused, the work may read its signal before any timer has noticed that
    // the lease expired. Reading `lockSignal.aborted` checks the lease, so do that on each read.
    installSignalReadHook(this.signal, () => lockSignal.aborted);
    onAbort(lockSignal, () => this.abort(lockSignal.reason));
    if (callerSignal === undefined) return;
    const abortWithCallerReason = () => this.abort(callerSignal.reason);
    this.#removeCallerAbortListener = onAbort(
      callerSignal,
      abortWithCallerReason,
    );
    if (callerSignal.aborted) abortWithCallerReason();
  }

  /** Makes `waitForWorkAndFinish()` wait for `promise`. */
  holdUntil(promise: PromiseLike<unknown>): void {
    this.#pendingWork.push(
      Promise.resolve(promise).catch((it) => this.logUnexpectedError(it)),
    );
    if (this.#isTooLateToHold) console.error(new Error(TOO_LATE_MESSAGE));
  }

  /**
   * Waits for all promises passed to `holdUntil()`, including those that are added while it waits.
   * After that, the lock may be released.
   */
  async waitForWorkAndFinish(lockSignal: AbortSignal): Promise<void> {
    while (this.#pendingWork.length > 0) await this.#pendingWork.shift();
    // From now on, `holdUntil()` logs an error, because the work passed to it would run without the
    // lock. It logs nothing if the lock was lost, because the aborted signal has already told the
    // user.
    this.#isTooLateToHold = !lockSignal.aborted;
    this.#removeCallerAbortListener();
  }

  /**
   * Logs an error that we can't throw to any caller, unless the error is only the result of
   * `this.signal` having aborted.
   */
  logUnexpectedError(error: unknown): void {
    const { aborted, reason } = this.signal;
    const isAbort = error === reason || Object(error).name === "AbortError";
    if (!aborted || !isAbort) console.error(error);
  }
}
