/** Tracks the work of `streamWithLock()`: when it has to stop, and what the lock still waits for. */

import { checkOnRead, onAbort } from "../../../core/util/aborts.ts";

const TOO_LATE =
  "holdUntil() was called after the lock's release, so this work has no lock. Call it before the body ends";

/** The work behind one response. */
export class Work {
  readonly #aborter = new AbortController();
  /** The promises from `holdUntil()` that `finish()` has not waited for yet. */
  readonly #pending: Promise<unknown>[] = [];
  #isReleased = false;
  #stopFollowing = () => {};

  /** Tells the work to stop. */
  readonly signal: AbortSignal = this.#aborter.signal;

  /** Whether `holdUntil()` has given `finish()` something to wait for. */
  get isHolding(): boolean {
    return this.#pending.length > 0;
  }

  /** Aborts the signal. */
  abort(reason: unknown): void {
    this.#aborter.abort(reason);
  }

  /** Makes the signal abort with the lock's, and until `finish()` also with the caller's. */
  follow(ofLock: AbortSignal, ofCaller: AbortSignal | undefined): void {
    // Reading `aborted` of a lock's signal detects a loss during a pause, before any timer does.
    checkOnRead(this.signal, () => ofLock.aborted);
    onAbort(ofLock, () => this.abort(ofLock.reason));
    if (ofCaller === undefined) return;
    const abort = () => this.abort(ofCaller.reason);
    this.#stopFollowing = onAbort(ofCaller, abort);
    if (ofCaller.aborted) abort();
  }

  /** Makes `finish()` wait for `promise`. */
  holdUntil(promise: PromiseLike<unknown>): void {
    this.#pending.push(Promise.resolve(promise).catch((it) => this.report(it)));
    if (this.#isReleased) console.error(new Error(TOO_LATE));
  }

  /** Resolves when the lock may be released. Work that is still running can add more work. */
  async finish(ofLock: AbortSignal): Promise<void> {
    while (this.#pending.length > 0) await this.#pending.shift();
    // After a loss, the signal has already said that later work has no lock.
    this.#isReleased = !ofLock.aborted;
    this.#stopFollowing();
  }

  /** Logs an error that no caller can get, unless the signal has caused it. */
  report(error: unknown): void {
    const { aborted, reason } = this.signal;
    const isAbort = error === reason || Object(error).name === "AbortError";
    if (!aborted || !isAbort) console.error(error);
  }
}
