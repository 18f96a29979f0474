/** Timers that still work after the process has been suspended. */

/**
 * The longest delay that `setTimeout()` supports. With a longer one, the timer fires immediately.
 */
export const MAX_TIMER_MS = 2 ** 31 - 1;
/** If a timer fires more than this late, the process was probably suspended. */
const SUSPENSION_THRESHOLD_MS = 100;
/**
 * The most that `waitAtMost()` adds to its time limit if the process was suspended. The process can
 * then read the replies that arrived during the suspension, and finish any further requests that
 * those replies cause.
 */
const EXTRA_WAIT_MS = 2_000;

/** Resolves after `ms`, or never if `ms` is `Infinity`. */
export function sleep(ms: number): Promise<void> {
  return new Promise((done) => {
    if (ms < Infinity) setTimeout(done, Math.min(ms, MAX_TIMER_MS));
  });
}

/**
 * Settles like `promise`, or resolves with `undefined` after `ms`.
 *
 * If the timer fires late, the process was probably suspended, and we wait a little longer. A
 * resumed process runs its timers before it reads its sockets, so the reply may already be there.
 */
export function waitAtMost<T>(
  ms: number,
  promise: Promise<T>,
): Promise<T | undefined> {
  const dueAt = performance.now() + ms;
  return new Promise((resolve, reject) => {
    const resolveAsTimedOut = () => resolve(undefined);
    let timer = setTimeout(() => {
      if (performance.now() - dueAt <= SUSPENSION_THRESHOLD_MS) {
        resolveAsTimedOut();
      } else timer = setTimeout(resolveAsTimedOut, Math.min(ms, EXTRA_WAIT_MS));
    }, ms);
    promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
