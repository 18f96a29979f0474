/** Decides how long `watch` pauses between two polls. */

/** The shortest pause, unless the user has chosen one. */
const DEFAULT_MS = 1_000;
/** A pause lasts this many times as long as a scan, which reads every key on the server. */
const PAUSE_FACTOR = 10;
/** Only the fastest of this many recent scans counts, because a stall can slow down any of them. */
const RECENT_SCANS = 3;

/**
 * Returns a function that takes the duration of each poll, and returns the pause after it.
 *
 * @param everyMs The value of `--every`, if it was given.
 * @param isScan Whether a poll scans the whole server.
 */
export function createPacer(
  everyMs: number | undefined,
  isScan: boolean,
): (tookMs: number) => number {
  if (everyMs !== undefined || !isScan) return () => everyMs ?? DEFAULT_MS;
  let recentMs: number[] = [];
  return (tookMs) => {
    recentMs = [...recentMs, tookMs].slice(-RECENT_SCANS);
    return Math.max(DEFAULT_MS, PAUSE_FACTOR * Math.min(...recentMs));
  };
}
