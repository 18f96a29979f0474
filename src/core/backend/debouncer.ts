/** Defines the optional interface for debouncing calls on a server, and its timing constants. */

/** A debounced call that has waited, and now needs to know whether it should run. */
export interface DebouncedCall {
  /** The name of the debounced function. Calls with the same key belong together. */
  readonly key: string;
  /** The number that `join()` returned for this call. */
  readonly number: number;
  /** The debounce interval in milliseconds. */
  readonly waitMs: number;
  /**
   * Milliseconds until a later call from this process polls the server, if there is such a call.
   */
  readonly nextMs?: number | undefined;
}

/**
 * What a debounced call must do. `run` means that it runs its function. `done` means that it does
 * nothing, because another call has run or will run. A number means that it polls again after that
 * many milliseconds.
 */
export type DebounceReply = "run" | "done" | number;

/**
 * Debounces calls across processes. The last call of a burst runs. If a burst never stops, one call
 * runs in every interval. Two calls never run within the same interval.
 */
export interface Debouncer {
  /** Registers a call for `key`. Returns its number, which is greater than all earlier ones. */
  join(key: string, waitMs: number): Promise<number>;
  /** Returns what a call must do. If the same poll is sent twice, it gets the same reply. */
  poll(call: DebouncedCall): Promise<DebounceReply>;
}

/**
 * The earlier calls of a burst poll to see whether its last call has run. They do so this many
 * milliseconds after the last call was due to run.
 */
export const DEBOUNCE_REPOLL_MS = 20;
/**
 * A call gets the reply `done`, instead of polling again, if a later call from the same process
 * will poll soon enough. The later call's poll may come up to this many milliseconds after the poll
 * that it replaces.
 */
export const DEBOUNCE_TOLERANCE_MS = 5;
/**
 * The state of a debounced key expires on the server after four debounce intervals plus this many
 * milliseconds, counted from the last time that the state was written.
 */
export const BURST_MEMORY_MS = 10_000;
