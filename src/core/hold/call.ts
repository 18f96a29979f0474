/**
 * Ends a call that acquires a lock in several steps. The caller's signal, the time limit and
 * `releaseAll()` all abort one signal, which is the only thing that a step has to watch.
 * `nested.ts` takes the place of the caller's signal.
 */

import { type Backend, clockOf } from "../backend/backend.ts";
import {
  END_OF_WAIT,
  noAnswer,
  responseMs,
  unlessAnswered,
} from "../backend/timeout.ts";
import { Aborter, onAbort, reasonOf, type Signal } from "../common/aborts.ts";
import { callAsync } from "../common/errors.ts";
import type { Settings } from "../common/settings.ts";
import { type OpenCall, usageOf } from "./usage.ts";

/** How many calls this process has started. */
let started = 0;

/** The signal of one call. */
class Call extends Aborter implements OpenCall {
  readonly key: string;
  readonly serial: number = ++started;
  index = -1;

  constructor(key: string) {
    super();
    this.key = key;
  }
}

/**
 * Runs the `steps` of a call for `key`. They clean up when their signal aborts, and then reject
 * with its reason. At the time limit, the call rejects without waiting for that.
 *
 * @param onLate Disposes of a result that arrives after the time limit.
 */
export function runCall<T>(
  backend: Backend,
  key: string,
  { signal, waitMs, ttlMs }: Settings,
  steps: (signal: Signal) => Promise<T>,
  onLate: (result: T) => void,
  limitMs: number = waitMs + responseMs(backend, ttlMs),
): Promise<T> {
  return new Promise((resolve, reject) => {
    if (signal?.aborted) throw reasonOf(signal);
    const call = new Call(key);
    const usage = usageOf(backend);
    usage.join(call);
    const ignoreSignal = signal &&
      onAbort(signal, () => call.abort(reasonOf(signal)));
    const timeOut = () => {
      const limit = waitMs > 0 ? END_OF_WAIT : limitMs;
      const error = noAnswer(backend, "acquire", key, limit);
      fail(error);
      call.abort(error);
    };
    const clock = clockOf(backend);
    const cancelTimeout = limitMs === Infinity
      ? undefined
      : unlessAnswered(clock, clock.now(), limitMs, timeOut);
    /** Returns whether the call was still open. */
    const close = () => {
      ignoreSignal?.();
      cancelTimeout?.();
      return usage.leave(call);
    };
    const fail = (error: unknown) => {
      close();
      reject(error);
    };
    callAsync(() => steps(call))
      .then((result) => close() ? resolve(result) : onLate(result), fail);
  });
}
