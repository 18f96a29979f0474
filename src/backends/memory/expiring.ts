/** Stores values in memory that expire like the keys of a server. */

import type { Clock } from "../../core/util/clock.ts";

/** Expired values are dropped once there are this many: at first, and at least. */
const FIRST_SWEEP = 64;

/** Values by key. There is no timer, which would keep running when it has no use. */
export class Expiring<Value> {
  readonly #clock: Clock;
  readonly #all = new Map<string, { value: Value; expiresAt: number }>();
  #sweepAt = FIRST_SWEEP;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** The value and the rest of its time, unless it has expired. */
  get(key: string): { value: Value; leftMs: number } | undefined {
    const entry = this.#all.get(key);
    if (entry === undefined) return undefined;
    const leftMs = entry.expiresAt - this.#clock.now();
    return leftMs > 0 ? { value: entry.value, leftMs } : undefined;
  }

  /** Keeps `value` for `ms`. */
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
