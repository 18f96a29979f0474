/**
 * Aborts the functions that are still running under a lock some time after the application has
 * closed.
 *
 * We can't abort them in our own shutdown hook, because a later hook, such as BullMQ's, may be
 * waiting for them to finish. NestJS doesn't tell a module when the last hook has returned, so we
 * use a timer.
 *
 * If a signal such as SIGTERM caused the shutdown, NestJS ends the process after the last hook. An
 * abort could then only fail a job that a hook is waiting for. So after such a signal, the timer
 * starts only if the user has set `abortAfterMs`.
 */

import { clearTimeout, setTimeout } from "node:timers";

import { ServiceUnavailableException } from "@nestjs/common";
import type { LockedFunction } from "@dreamer/utils/lock/redis-mutex";

import { combineLockSignals } from "./signals.ts";

/** The default of `abortAfterMs` when `app.close()`, rather than a signal, caused the shutdown. */
const DEFAULT_ABORT_AFTER_MS = 30_000;
/** The longest delay that `setTimeout` supports. With a longer one, it fires immediately. */
const MAX_TIMEOUT_MS = 2 ** 31 - 1;

/**
 * A function that runs under a lock. `@WithLock()` adds `hasReadSignal()`, which tells whether the
 * decorated method has read its abort signal.
 */
export type AbortableFunction<R> = LockedFunction<R> & {
  hasReadSignal?: () => boolean;
};

/** After a shutdown, aborts the signals of the functions that run under one registered lock. */
export class ShutdownAbortTimer {
  readonly #controller = new AbortController();
  readonly #afterMs: number | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(afterMs: number | undefined) {
    this.#afterMs = afterMs;
  }

  /**
   * Starts the timer, unless it was already started or the delay is too long for `setTimeout`, as
   * `Infinity` is.
   *
   * @param willExit Whether NestJS will end the process after its last shutdown hook. If it will,
   * the default delay is `Infinity`.
   */
  startIfEnabled(willExit: boolean): void {
    const afterMs = this.#afterMs ??
      (willExit ? Infinity : DEFAULT_ABORT_AFTER_MS);
    if (afterMs > MAX_TIMEOUT_MS) return;
    const abort = () =>
      this.#controller.abort(
        new ServiceUnavailableException(
          "Aborted work under a lock: the application has shut down",
        ),
      );
    this.#timer ??= setTimeout(abort, afterMs).unref();
  }

  cancel(): void {
    clearTimeout(this.#timer);
  }

  /**
   * Wraps `fn` so that its signal also aborts when the timer fires. After that abort, the lock is
   * still renewed, but the call rejects when `fn` returns, because `fn` may have stopped before its
   * work was done. If `fn` reports that it has never read its signal, it can't have stopped early,
   * so the call succeeds.
   *
   * If `fn` declares no parameters, it is returned unchanged, and the timer never affects it. Such
   * a function probably ignores its signal and finishes its work, so its call shouldn't reject. Nor
   * can we abort its signal and let the call succeed: `fn` may get the signal through rest
   * parameters and stop early, and its unfinished work would then look like a success.
   */
  makeAbortable<R>(fn: AbortableFunction<R>): LockedFunction<R> {
    // If `fn` is not a function, leave it unwrapped too, so that `withLock()` reports the mistake.
    if (typeof fn !== "function" || fn.length === 0) return fn;
    const { signal } = this.#controller;
    return async (lockSignal, ...otherArgs) => {
      const combined = combineLockSignals(lockSignal, signal);
      try {
        const result = await fn(combined.signal, ...otherArgs);
        const mayHaveStoppedEarly = fn.hasReadSignal?.() ?? true;
        if (mayHaveStoppedEarly) signal.throwIfAborted();
        return result;
      } finally {
        combined.stopListening();
      }
    };
  }
}
