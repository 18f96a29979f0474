/** Measures for how long the process is frozen, as it is between requests on a serverless platform. */

import { type Backend, clockOf } from "../../core/backend/backend.ts";
import {
  type Clock,
  currentMoment,
  type Moment,
} from "../../core/util/clock.ts";
import { memoizePerObject } from "../../core/util/per_object.ts";

/** How often we look at the clock. */
const TICK_MS = 100;
/** If two ticks are further apart than this, we assume that the process was frozen in between. */
const MIN_FREEZE_MS = 300;

/** Stops a measurement, and returns the share of its time that the process was frozen, from 0 to 1. */
type StopMeasuring = () => number;

/**
 * Adds up the freezes for as long as any measurement runs. All measurements share one timer, because
 * thousands of refreshes can hang on the same upstream. The timer doesn't keep the process alive.
 */
class FreezeMeter {
  readonly #clock: Clock;
  readonly #measurements = new Set<StopMeasuring>();
  #lastTick: Moment;
  #totalMs = 0;
  #frozenMs = 0;
  #cancelTimer = () => {};

  constructor(clock: Clock) {
    this.#clock = clock;
    this.#lastTick = currentMoment(clock);
  }

  start(): StopMeasuring {
    // Set a new timer even if there is one, because that may have ended with its HTTP request.
    this.#tickAndSetTimer();
    const [totalMs, frozenMs] = [this.#totalMs, this.#frozenMs];
    const stop = () => {
      this.#measurements.delete(stop);
      if (this.#measurements.size === 0) this.#cancelTimer();
      this.#tick();
      return (this.#frozenMs - frozenMs) / (this.#totalMs - totalMs || 1);
    };
    this.#measurements.add(stop);
    return stop;
  }

  #tickAndSetTimer(): void {
    this.#tick();
    this.#cancelTimer();
    this.#cancelTimer = this.#clock.setTimer(
      () => this.#tickAndSetTimer(),
      TICK_MS,
    );
  }

  #tick(): void {
    const last = this.#lastTick;
    const { now, wall } = this.#lastTick = currentMoment(this.#clock);
    // On some platforms, the monotonic clock stops during a freeze.
    const gapMs = Math.max(now - last.now, wall - last.wall);
    this.#totalMs += gapMs;
    if (gapMs > MIN_FREEZE_MS) this.#frozenMs += gapMs;
  }
}

const freezeMeterOf = memoizePerObject((backend: Backend) =>
  new FreezeMeter(clockOf(backend))
);

/** Starts measuring freezes on the clock of `backend`. The result may be called more than once. */
export function startMeasuringFreezes(backend: Backend): StopMeasuring {
  return freezeMeterOf(backend).start();
}
