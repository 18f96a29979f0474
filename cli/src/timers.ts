/** Timers that still work after the process has been suspended. */
import { LONGEST_TIMER_MS } from "./terminal/text.ts";

/** A timer that is later than this shows that the program did not run. */
const LATE_MS = 100;
/** How long answers get after that, which have come meanwhile or follow those. */
const AFTER_LATE_MS = 2_000;

/** Resolves after `ms`; never if that is `Infinity`. */
export function after(ms: number): Promise<void> {
  return new Promise((done) => {
    if (ms < Infinity) setTimeout(done, Math.min(ms, LONGEST_TIMER_MS));
  });
}

/**
 * Settles as `answer` does, or resolves with `undefined` after `ms`. When a program is
 * continued, its timers run before it reads what has arrived: so a late one waits again.
 */
export function within<T>(
  ms: number,
  promise: Promise<T>,
): Promise<T | undefined> {
  const dueAt = performance.now() + ms;
  return new Promise((resolve, reject) => {
    const giveUp = () => resolve(undefined);
    let timer = setTimeout(() => {
      if (performance.now() - dueAt <= LATE_MS) giveUp();
      else timer = setTimeout(giveUp, Math.min(ms, AFTER_LATE_MS));
    }, ms);
    promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
