/** Decides how long `watch` pauses between scans, because each reads every key on the server. */

/** The shortest pause, unless the user passes `--every`. */
export const DEFAULT_PAUSE_MS = 1_000;
/** `watch` pauses between scans for this many times the duration of a scan. */
const PAUSE_FACTOR = 10;
/**
 * How many round trips to subtract from the duration of a scan. Even a scan of a small server needs
 * a few round trips. Their time is network latency, and says nothing about the load on the server.
 */
const UNCOUNTED_ROUND_TRIPS = 5;
/**
 * The pause depends on the fastest of this many recent scans, because a brief stall of the server
 * can make any single scan slow.
 */
const RECENT_SCANS = 3;
/** The longest pause until `RECENT_SCANS` scans have been measured. */
const MAX_EARLY_PAUSE_MS = 5_000;

/**
 * Returns a function that takes the duration of each scan, and returns the pause after it.
 *
 * @param measureRoundTripMs Returns how long a small request takes. It is called after a slow scan.
 */
export function createPauseCalculator(
  measureRoundTripMs: () => Promise<number>,
): (scanMs: number) => Promise<number> {
  let recentPausesMs = [MAX_EARLY_PAUSE_MS];
  return async (scanMs) => {
    const isSlow = PAUSE_FACTOR * scanMs > DEFAULT_PAUSE_MS;
    const networkMs = isSlow
      ? UNCOUNTED_ROUND_TRIPS * await measureRoundTripMs()
      : 0;
    const pauseMs = PAUSE_FACTOR * (scanMs - networkMs);
    recentPausesMs = [...recentPausesMs, pauseMs].slice(-RECENT_SCANS);
    return Math.max(DEFAULT_PAUSE_MS, Math.min(...recentPausesMs));
  };
}
