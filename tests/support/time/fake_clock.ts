/**
 * A clock that moves only when a test moves it. Besides normal time, it can simulate a blocked
 * event loop, a suspended machine and a corrected wall clock.
 */
import { setImmediate } from "node:timers";

import type { Clock } from "../../../src/core/util/clock.ts";

interface Timer {
  readonly at: number;
  readonly callback: () => void;
  readonly isAwaited: boolean;
}

/** A {@linkcode Clock} that the test advances. */
export class FakeClock implements Clock {
  #now = 0;
  #wall: number;
  // Timers that are due at the same time fire in the order of their creation.
  readonly #timers = new Set<Timer>();

  /** @param wall The initial wall-clock time, in ms since the epoch. */
  constructor(wall: number = Date.UTC(2030, 0, 1)) {
    this.#wall = wall;
  }

  /** Returns the monotonic time in ms, which starts at 0. */
  now(): number {
    return this.#now;
  }

  /** Returns the wall-clock time in ms since the epoch. */
  wall(): number {
    return this.#wall;
  }

  /** Calls `callback` once after `ms`, and returns a function that cancels the timer. */
  setTimer(callback: () => void, ms: number, isAwaited = false): () => void {
    // As with setTimeout, a timer with a negative or NaN delay is due immediately.
    const timer = { at: this.#now + (ms > 0 ? ms : 0), callback, isAwaited };
    this.#timers.add(timer);
    return () => void this.#timers.delete(timer);
  }

  /** How many timers have neither fired nor been cancelled. */
  get pending(): number {
    return this.#timers.size;
  }

  /** Whether a pending timer would keep the process alive. */
  get keepsAlive(): boolean {
    return [...this.#timers].some(({ isAwaited }) => isAwaited);
  }

  /** The ms until the next timer is due, 0 if it is overdue, or `undefined` if there is none. */
  get nextInMs(): number | undefined {
    const next = this.#next();
    return next && Math.max(0, next.at - this.#now);
  }

  /**
   * Advances the clock by `ms`. Each timer fires at its due time, including timers that are set
   * along the way. The work that a timer starts runs before the next timer fires.
   */
  async advance(ms: number): Promise<void> {
    const end = this.#now + ms;
    await settle();
    for (
      let timer = this.#next();
      timer && timer.at <= end;
      timer = this.#next()
    ) {
      this.#move(Math.max(0, timer.at - this.#now));
      this.#timers.delete(timer);
      timer.callback();
      await settle();
    }
    // A callback may already have stalled the clock beyond `end`.
    this.#move(Math.max(0, end - this.#now));
    await settle();
  }

  /** Simulates a blocked event loop: both clocks advance, but no timer fires. */
  stall(ms: number): void {
    this.#move(ms);
  }

  /** Simulates a suspended machine: only the wall clock advances. */
  suspend(ms: number): void {
    this.#wall += ms;
  }

  /** Sets the wall clock forward by `ms`, or back if `ms` is negative. */
  stepWall(ms: number): void {
    this.#wall += ms;
  }

  #move(ms: number): void {
    this.#now += ms;
    this.#wall += ms;
  }

  #next(): Timer | undefined {
    let next: Timer | undefined;
    for (const timer of this.#timers) {
      if (!next || timer.at < next.at) next = timer;
    }
    return next;
  }
}

/**
 * Waits until all work that needs no timer has finished. One macrotask empties the microtask queue,
 * however long a chain of promises is. The second one covers code that itself yields once.
 */
export async function settle(): Promise<void> {
  for (let turn = 0; turn < 2; turn++) {
    await new Promise<void>((resolve) => setImmediate(resolve));
  }
}
