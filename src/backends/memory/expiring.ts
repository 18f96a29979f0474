/** Stores values in memory that expire like the keys of a server. */

import type { Clock } from "../../core/util/clock.ts";

/** Expired values are not removed until the map has at least this many entries. */
const FIRST_SWEEP = 64;

/** A map whose values expire. It uses no timer, which would keep running after its last use. */
export class Expiring<Value> {
  readonly #clock: Clock;
  readonly #all = new Map<string, { value: Value; expiresAt: number }>();
  #sweepAt = FIRST_SWEEP;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Returns the value and its remaining time, unless it has expired. */
  get(key: string): { value: Value; leftMs: number } | undefined {
    const entry = this.#all.get(key);
    if (entry === undefined) return undefined;
    const leftMs = entry.expiresAt - this.#clock.now();
    return leftMs > 0 ? { value: entry.value, leftMs } : undefined;
  }

  /** Stores `value` for `ms` milliseconds. */
  set(key: string, value: Value, ms: number): void {
    const now = this.#clock.now();
    this.#all.set(key, { value, expiresAt: now + ms });
    if (this.#all.size < this.#sweepAt) return;
    for (const [key, { expiresAt }] of this.#all) {
      if (expiresAt <= now) this.#all.delete(key);
    }
    this.#sweepAt = Math.max(FIRST_SWEEP, this.#all.size * 2);
  }

  delete(key: string): void {
    this.#all.delete(key);
  }
}
