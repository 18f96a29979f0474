/** Stores values in memory that expire like the keys of a server. */

import type { Clock } from "../../core/util/clock.ts";

/** Expired values are removed when the map has this many entries, and whenever it has doubled. */
const FIRST_SWEEP = 64;
/** The first call after this much time also removes them, because the map may never double again. */
const SWEEP_MS = 60_000;

/** A map whose values expire. It uses no timer, which would keep running after its last use. */
export class Expiring<Value> {
  readonly #clock: Clock;
  readonly #all = new Map<string, { value: Value; expiresAt: number }>();
  #sweepSize = FIRST_SWEEP;
  #sweptAt = -Infinity;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  /** Returns the value and its remaining time, unless it has expired. */
  get(key: string): { value: Value; leftMs: number } | undefined {
    const now = this.#clock.now();
    this.#sweepIfDue(now);
    const entry = this.#all.get(key);
    if (entry === undefined) return undefined;
    const leftMs = entry.expiresAt - now;
    return leftMs > 0 ? { value: entry.value, leftMs } : undefined;
  }

  /** Stores `value` for `ms` milliseconds. */
  set(key: string, value: Value, ms: number): void {
    const now = this.#clock.now();
    this.#all.set(key, { value, expiresAt: now + ms });
    this.#sweepIfDue(now);
  }

  delete(key: string): void {
    this.#all.delete(key);
  }

  #sweepIfDue(now: number): void {
    const isRecent = now - this.#sweptAt < SWEEP_MS;
    if (isRecent && this.#all.size < this.#sweepSize) return;
    for (const [key, { expiresAt }] of this.#all) {
      if (expiresAt <= now) this.#all.delete(key);
    }
    this.#sweepSize = Math.max(FIRST_SWEEP, this.#all.size * 2);
    this.#sweptAt = now;
  }
}
