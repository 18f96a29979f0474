/**
 * Tells the functions that still run under a lock to stop, some time after the application has closed.
 *
 * We can't abort them in our own shutdown hook, because a later hook, such as BullMQ's, may be
 * waiting for them to finish. NestJS doesn't tell a module when the last hook has returned.
 *
 * After a signal such as SIGTERM, NestJS ends the process itself once that hook has returned. An
 * abort could then only fail a job that a hook is waiting for, so it happens only on request.
 */

import { clearTimeout, setTimeout } from "node:timers";

import { ServiceUnavailableException } from "@nestjs/common";
import type { LockedFunction } from "@dreamer/utils/lock/redis-mutex";

import { combineLockSignals } from "./signals.ts";

/** The delay after a plain `app.close()`, if the user has set none. */
const DEFAULT_ABORT_AFTER_MS = 30_000;
/** The longest delay that `setTimeout` supports. With a longer one, it fires immediately. */
const MAX_TIMEOUT_MS = 2 ** 31 - 1;

/** A function that runs under a lock, and may be able to tell whether it has used its signal. */
export type AbortableFunction<R> = LockedFunction<R> & {
  hasReadSignal?: () => boolean;
};

/** Aborts the signals of the functions that run under one registered lock. */
export class ShutdownAbortTimer {
  readonly #controller = new AbortController();
  readonly #afterMs: number | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(afterMs: number | undefined) {
    this.#afterMs = afterMs;
  }

  /**
   * Starts the timer, unless it is already running.
   *
   * @param willExit Whether NestJS will end the process after its last hook.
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

  /** Stops the timer. */
  cancel(): void {
    clearTimeout(this.#timer);
  }

  /**
   * Wraps `fn` so that its signal also aborts when the timer fires. Its lock is still renewed, but
   * the call then rejects, because `fn` may have returned before its work was done. If `fn` reports
   * that it has never read its signal, it can't have stopped early, so its result stays valid.
   *
   * A function without parameters is left alone. It probably ignores its signal, so its result is
   * valid. But it may be a wrapper that passes the signal on, so we must not abort it either.
   */
  makeAbortable<R>(fn: AbortableFunction<R>): LockedFunction<R> {
    // Any other value is passed on, so that the lock rejects it.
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
