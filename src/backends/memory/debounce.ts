/** Debounces calls in memory, by the rules in `core/debounce.ts`. */

import {
  type DebounceAnswer,
  type DebouncedCall,
  type Debouncer,
  NEAR_MS,
  REMEMBER_MS,
  SOON_MS,
} from "../../core/backend/debouncer.ts";
import type { Clock } from "../../core/common/clock.ts";

/** For how long the last call may be late before another one runs instead. */
function graceMs(waitMs: number): number {
  return Math.min(Math.max(waitMs / 2, 250), 5_000);
}

/** What is known about the calls that share a run. */
interface DebounceState {
  /** The number of the last call, when it came, and how long it waits. */
  last: number;
  at: number;
  waitMs: number;
  /** The last call that a run has covered, which call ran, and when. */
  ran: number;
  by: number;
  ranAt: number;
  /** When a run is due even if calls keep coming. */
  dueAt: number;
  /** When it is forgotten. */
  expiresAt: number;
}

/** Adds a call, and returns its number. */
function addCall(
  state: DebounceState,
  waitMs: number,
  now: number,
): number {
  if (state.last <= state.ran) state.dueAt = now + 2 * waitMs;
  state.last = Math.max(state.last + 1, Math.floor(now * 1000));
  state.at = now;
  state.waitMs = waitMs;
  state.expiresAt = now + 4 * waitMs + REMEMBER_MS;
  return state.last;
}

/** What a call has to do. */
function decide(
  state: DebounceState,
  { number, waitMs, nextMs = Infinity }: DebouncedCall,
  now: number,
): DebounceAnswer {
  // It was told to run before, but the answer was lost.
  if (number === state.by) return "run";
  if (number <= state.ran) return "done";
  const take = (upTo: number): DebounceAnswer => {
    state.ran = upTo;
    state.by = number;
    state.ranAt = now;
    state.dueAt = now + waitMs;
    state.expiresAt = now + 4 * waitMs + REMEMBER_MS;
    return "run";
  };
  const soonest = state.ranAt + waitMs;
  if (number === state.last) {
    return now >= soonest ? take(number) : Math.ceil(soonest - now);
  }
  // After the process was blocked, all due calls ask at once: the last one runs.
  if (nextMs === 0) return "done";
  // Also for calls that were forgotten.
  const dueAt = Math.max(state.dueAt, soonest);
  const isOverAt = state.at + state.waitMs;
  if (now >= dueAt && now < isOverAt) return take(number);
  const endsAt = Math.max(isOverAt, soonest);
  const isDeadAt = endsAt + graceMs(state.waitMs);
  if (now >= isDeadAt) {
    // A question that was held up leaves the run to a later call of its process.
    return nextMs < Infinity ? "done" : take(Math.max(state.last, number));
  }
  const askAt = now < dueAt && dueAt < isOverAt
    ? dueAt
    : now < endsAt
    ? endsAt + SOON_MS
    : isDeadAt;
  return now + nextMs <= askAt + NEAR_MS ? "done" : Math.ceil(askAt - now);
}

/** Debounces the calls of this process. */
export class MemoryDebouncer implements Debouncer {
  readonly #clock: Clock;
  readonly #all = new Map<string, DebounceState>();

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  join(key: string, waitMs: number): Promise<number> {
    const now = this.#clock.now();
    return Promise.resolve(addCall(this.#stateOf(key, now), waitMs, now));
  }

  ask(call: DebouncedCall): Promise<DebounceAnswer> {
    const now = this.#clock.now();
    return Promise.resolve(decide(this.#stateOf(call.key, now), call, now));
  }

  /** The calls for `key` that share one run. Also drops those that are over. */
  #stateOf(key: string, now: number): DebounceState {
    for (const [other, { expiresAt }] of this.#all) {
      if (expiresAt > now) break;
      this.#all.delete(other);
    }
    const state = this.#all.get(key) ?? {
      ...{ last: 0, at: -Infinity, waitMs: 0 },
      ...{ ran: 0, by: 0, ranAt: -Infinity, dueAt: now, expiresAt: Infinity },
    };
    // Moved to the end, so that all are about in the order in which they end.
    this.#all.delete(key);
    this.#all.set(key, state);
    return state;
  }
}
