/**
 * Runs a call that acquires a lock in several steps, and cancels it when necessary.
 *
 * The caller's signal, the time limit and `releaseAll()` all abort one signal, so a step has to
 * watch nothing else. If the caller has no signal, `nested.ts` may supply one.
 */

import { type Backend, clockOf } from "../backend/backend.ts";
import {
  callsOf,
  END_OF_WAIT,
  responseMs,
  timeoutError,
} from "../backend/timeout.ts";
import { onAbort, reasonOf } from "../util/aborts.ts";
import { firstOf, type Keys, type Settings } from "../common/settings.ts";
import { CallStart } from "./disconnects.ts";
import { OpenCall, registryOf } from "../hold/registry.ts";

/** The steps of a call. When `settings.signal` aborts, they clean up and reject with its reason. */
export interface Steps<T> {
  run(backend: Backend, keys: Keys, settings: Settings): Promise<T>;
  /** Disposes of a result that arrives after the time limit. */
  onLate(result: T): void;
}

/** Runs the `steps` of a call. At the time limit, it rejects without waiting for their clean-up. */
export function runCall<T>(
  backend: Backend,
  keys: Keys,
  given: Settings,
  steps: Steps<T>,
  limitMs: number = given.waitMs + responseMs(backend, given.ttlMs),
): Promise<T> {
  return new Promise((resolve, reject) => {
    const { signal, waitMs } = given;
    if (signal?.aborted) throw reasonOf(signal);
    const call = new OpenCall(firstOf(keys));
    const registry = registryOf(backend);
    registry.join(call);
    const ignoreSignal = signal &&
      onAbort(signal, () => call.abort(reasonOf(signal)));
    const clock = clockOf(backend);
    const now = clock.now();
    const deadlines = callsOf(clock);
    const deadline = limitMs === Infinity
      ? undefined
      : deadlines.add(now, limitMs, () => {
        const limit = waitMs > 0 ? END_OF_WAIT : limitMs;
        const error = timeoutError(backend, "acquire", call.key, limit);
        finish(reject, error);
        call.abort(error);
      });
    const finish = <Outcome>(
      toResult: (it: Outcome) => void,
      outcome: Outcome,
    ) => {
      ignoreSignal?.();
      if (deadline !== undefined) deadlines.stop(deadline);
      toResult(outcome);
      return registry.leave(call);
    };
    const { label = backend.label, start = new CallStart(backend, now) } =
      given;
    try {
      steps.run(backend, keys, { ...given, label, start, signal: call }).then(
        (result) => finish(resolve, result) || steps.onLate(result),
        (error) => finish(reject, error),
      );
    } catch (error) {
      finish(reject, error);
    }
  });
}
