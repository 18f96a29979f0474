/**
 * Lets callers wait for a value, without keeping those in memory that stop waiting. A shared
 * promise can't do that: until it settles, it keeps the callback of every caller alive, along with
 * the context of that caller's HTTP request.
 */

import type { Backend } from "../../core/backend/backend.ts";
import { withTimeoutFallback } from "../../core/backend/timeout.ts";
import { rejectOnAbort, type Signal } from "../../core/util/aborts.ts";

/** A value that callers can wait for, and that is set once by `open()`. */
export class Latch<T> {
  readonly #backend: Backend;
  /** We create this set only when someone waits, because most latches never have a waiter. */
  #waiters: Set<(value: T) => void> | undefined;
  #opened: { readonly value: T } | undefined;

  /** @param backend The backend whose clock measures the time limit of `waitAtMost()`. */
  constructor(backend: Backend) {
    this.#backend = backend;
  }

  /** Passes `value` to all current and later waiters. */
  open(value: T): void {
    this.#opened = { value };
    this.#waiters?.forEach((resolve) => resolve(value));
  }

  /**
   * Resolves to the value once the latch is open. If `limitMs` passes first, it calls `onTimeout`
   * and resolves to `undefined`.
   *
   * @throws The signal's reason, or the error that `onTimeout` throws.
   */
  async waitAtMost(
    limitMs: number,
    signal?: Signal,
    onTimeout: () => undefined = () => {},
  ): Promise<T | undefined> {
    const { promise, resolve } = Promise.withResolvers<T | undefined>();
    if (this.#opened === undefined) (this.#waiters ??= new Set()).add(resolve);
    else resolve(this.#opened.value);
    try {
      const waiting = rejectOnAbort(signal, promise);
      return await withTimeoutFallback(
        this.#backend,
        limitMs,
        waiting,
        onTimeout,
      );
    } finally {
      this.#waiters?.delete(resolve);
      // Settle the promise, so that our abort listener is removed from `signal`, which may live
      // much longer than this call.
      resolve(undefined);
    }
  }
}
