/**
 * Warns about durations that are probably far longer than the caller intended. Without a warning,
 * the mistake would show only much later.
 */

import { warnOnce } from "../util/warn.ts";

const YEAR_MS = 365 * 86_400_000;
/**
 * A Unix timestamp from 2020 or later that is passed as a duration means at least 50 years. So a
 * shorter duration can't be a current timestamp.
 */
const MIN_TIMESTAMP_MS = 50 * YEAR_MS;

/**
 * Warns once if an option in seconds is a multiple of 1,000. The caller probably meant
 * milliseconds, which other lock libraries use.
 *
 * `keep` and `stale` get no warning for whole hours, because results are often stored for hours or
 * days, unlike leases. `lock-cli` has the same rule.
 */
export function warnIfLooksLikeMs(
  name: "ttl" | "keep" | "stale",
  seconds: number,
): void {
  if (seconds % 1_000 !== 0) return;
  if (name !== "ttl" && seconds % 3_600 === 0) return;
  const length = seconds < 3_600
    ? `${Math.round(seconds / 60)} minutes`
    : `${(seconds / 3_600).toFixed(1)} hours`;
  warnOnce(
    `${name} in milliseconds`,
    `${name} is in seconds, so ${seconds} means ${length}. ` +
      `If you meant milliseconds, pass { ${name}Ms: ${seconds} }. Using ${name}Ms also avoids this warning.`,
  );
}

/**
 * Warns once if the duration `ms` looks like a Unix timestamp within two years of now, in seconds
 * or in milliseconds.
 */
export function warnIfLooksLikeTimestamp(
  name: "ttl" | "keep",
  ms: number,
): void {
  // Return early for ordinary durations, to avoid reading the clock. A whole number of years gets
  // no warning either, because callers use it to mean "forever".
  if (ms < MIN_TIMESTAMP_MS || ms % YEAR_MS === 0) return;
  const isNearNow = (time: number) => Math.abs(time - Date.now()) < 2 * YEAR_MS;
  if (!isNearNow(ms) && !isNearNow(ms / 1_000)) return;
  const years = Math.round(ms / YEAR_MS);
  warnOnce(
    `${name} as a time`,
    `${name} is a duration, but got a Unix time, which means ${years} years. ` +
      "Pass the time that is left instead.",
  );
}
