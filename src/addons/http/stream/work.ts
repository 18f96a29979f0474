/** Tracks the work of `streamWithLock()`: when it has to stop, and what the lock still waits for. */

import { beforeEachSignalRead, onAbort } from "../../../core/util/aborts.ts";

const TOO_LATE_MESSAGE =
  "holdUntil() was called after the lock's release, so this work has no lock. Call it before the body ends";

/** The work behind one response. */
export class StreamWork {
  readonly #abortController = new AbortController();
  /** The promises from `holdUntil()` that `waitForPendingWork()` has not waited for yet. */
  readonly #pendingWork: Promise<unknown>[] = [];
  #isTooLateToHold = false;
  #stopFollowingCaller = () => {};

  /** Tells the work to stop. */
  readonly signal: AbortSignal = this.#abortController.signal;

  /** Whether `holdUntil()` has given `waitForPendingWork()` something to wait for. */
  get hasPendingWork(): boolean {
    return this.#pendingWork.length > 0;
  }

  /** Aborts the signal. */
  abort(reason: unknown): void {
    this.#abortController.abort(reason);
  }

  /** Makes the signal abort with the lock's, and until `waitForPendingWork()` also with the caller's. */
  followAbortSignals(
    lockSignal: AbortSignal,
    callerSignal: AbortSignal | undefined,
  ): void {
    // Reading `aborted` of a lock's signal detects a loss during a pause, before any timer does.
    beforeEachSignalRead(this.signal, () => lockSignal.aborted);
    onAbort(lockSignal, () => this.abort(lockSignal.reason));
    if (callerSignal === undefined) return;
    const abortWithCallerReason = () => this.abort(callerSignal.reason);
    this.#stopFollowingCaller = onAbort(callerSignal, abortWithCallerReason);
    if (callerSignal.aborted) abortWithCallerReason();
  }

  /** Makes `waitForPendingWork()` wait for `promise`. */
  holdUntil(promise: PromiseLike<unknown>): void {
    this.#pendingWork.push(
      Promise.resolve(promise).catch((it) => this.logUnexpectedError(it)),
    );
    if (this.#isTooLateToHold) console.error(new Error(TOO_LATE_MESSAGE));
  }

  /** Resolves when the lock may be released. Work that is still running can add more work. */
  async waitForPendingWork(lockSignal: AbortSignal): Promise<void> {
    while (this.#pendingWork.length > 0) await this.#pendingWork.shift();
    // After a loss, the signal has already said that later work has no lock.
    this.#isTooLateToHold = !lockSignal.aborted;
    this.#stopFollowingCaller();
  }

  /** Logs an error that no caller can get, unless the signal has caused it. */
  logUnexpectedError(error: unknown): void {
    const { aborted, reason } = this.signal;
    const isAbort = error === reason || Object(error).name === "AbortError";
    if (!aborted || !isAbort) console.error(error);
  }
}
