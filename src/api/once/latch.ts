/**
 * Lets callers wait for a value, and forgets those that stop waiting. A shared promise can't do
 * that: until it settles, it keeps every callback alive, along with the context of its request.
 */

import type { Backend } from "../../core/backend/backend.ts";
import { withTimeoutFallback } from "../../core/backend/timeout.ts";
import { rejectOnAbort, type Signal } from "../../core/util/aborts.ts";

/** A point that an attempt reaches once, with a value. */
export class Latch<T> {
  readonly #backend: Backend;
  /** Created for the first waiter, because most attempts have none. */
  #waiters: Set<(value: T) => void> | undefined;
  #opened: { readonly value: T } | undefined;

  /** @param backend Its clock measures the time limits. */
  constructor(backend: Backend) {
    this.#backend = backend;
  }

  /** Passes `value` to all current and later waiters. */
  open(value: T): void {
    this.#opened = { value };
    this.#waiters?.forEach((resolve) => resolve(value));
  }

  /**
   * Resolves to the value. After `limitMs`, it calls `onTimeout` and resolves to `undefined`.
   *
   * @throws The signal's reason, or the error of `onTimeout`.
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
      // This removes our listener from the signal, which may outlive the call.
      resolve(undefined);
    }
  }
}
