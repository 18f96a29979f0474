/** Measures for how long the process is frozen, as it is between requests on a serverless platform. */

import { type Clock, currentMoment } from "../../core/util/clock.ts";

/** How often we look at the clock. */
const TICK_MS = 100;
/** If two ticks are further apart than this, we assume that the process was frozen in between. */
const MIN_FREEZE_MS = 300;

/** Adds up the freezes from its creation until `stop()`. It doesn't keep the process alive. */
export interface FreezeMeter {
  /** Stops measuring, and returns the share of the time that the process was frozen, from 0 to 1. */
  stop(): number;
}

/** Starts a {@linkcode FreezeMeter}. */
export function startFreezeMeter(clock: Clock): FreezeMeter {
  let lastTick = currentMoment(clock);
  let totalMs = 0;
  let frozenMs = 0;
  const addTimeSinceLastTick = () => {
    const tick = currentMoment(clock);
    // On some platforms, the monotonic clock stops during a freeze.
    const gapMs = Math.max(tick.now - lastTick.now, tick.wall - lastTick.wall);
    totalMs += gapMs;
    if (gapMs > MIN_FREEZE_MS) frozenMs += gapMs;
    lastTick = tick;
  };
  const onTimer = () => {
    addTimeSinceLastTick();
    cancelTimer = clock.setTimer(onTimer, TICK_MS);
  };
  let cancelTimer = clock.setTimer(onTimer, TICK_MS);
  return {
    stop() {
      cancelTimer();
      addTimeSinceLastTick();
      return frozenMs === 0 ? 0 : frozenMs / totalMs;
    },
  };
}
