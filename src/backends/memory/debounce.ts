/** Debounces calls in memory, following the rules in `compat/upstash/debounce.ts`. */

import {
  type DebounceAnswer,
  type DebouncedCall,
  type Debouncer,
  NEAR_MS,
  REMEMBER_MS,
  SOON_MS,
} from "../../core/backend/debouncer.ts";
import type { Clock } from "../../core/util/clock.ts";
import { Expiring } from "./expiring.ts";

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
}

/** Adds a call, and returns its number. */
function addCall(state: DebounceState, waitMs: number, now: number): number {
  if (state.last <= state.ran) state.dueAt = now + 2 * waitMs;
  state.last = Math.max(state.last + 1, Math.floor(now * 1000));
  state.at = now;
  state.waitMs = waitMs;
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
export function debouncerBy(clock: Clock): Debouncer {
  const states = new Expiring<DebounceState>(clock);
  const stateOf = (key: string) =>
    states.get(key)?.value ?? {
      ...{ last: 0, at: -Infinity, waitMs: 0 },
      ...{ ran: 0, by: 0, ranAt: -Infinity, dueAt: clock.now() },
    };
  const keep = (key: string, state: DebounceState, waitMs: number) =>
    states.set(key, state, 4 * waitMs + REMEMBER_MS);
  return {
    join(key, waitMs) {
      const state = stateOf(key);
      keep(key, state, waitMs);
      return Promise.resolve(addCall(state, waitMs, clock.now()));
    },
    ask(call) {
      const state = stateOf(call.key);
      const answer = decide(state, call, clock.now());
      if (answer === "run") keep(call.key, state, call.waitMs);
      return Promise.resolve(answer);
    },
  };
}
