/** Warns about durations that are far longer than intended, which would show only much later. */

import { warnOnce } from "../util/warn.ts";

const YEAR_MS = 365 * 86_400_000;
/** Every Unix time since 2020 is longer than this, if it is read as a duration. */
const MIN_TIMESTAMP_MS = 50 * YEAR_MS;

/**
 * Warns once if the option `name` is a multiple of 1,000, because other lock libraries use
 * milliseconds. Results are often kept for hours or days, unlike leases, so whole hours are
 * suspicious only in `ttl`. `lock-cli` has the same rule.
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

/** Warns once if a duration of `ms` is a Unix time within two years of now, in either unit. */
export function warnIfLooksLikeTimestamp(
  name: "ttl" | "keep",
  ms: number,
): void {
  // Ordinary durations don't cost a read of the clock. Whole years are a way to say "forever".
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
