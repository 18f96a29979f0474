/**
 * Warns about a number of seconds that was probably meant as milliseconds. Other lock libraries use
 * milliseconds, and the mistake would otherwise show only much later.
 */

import { warn } from "../util/warn.ts";

/** The options whose warning has been printed. */
const warned = new Set<string>();

/**
 * Warns once if the option `name` is a multiple of 1,000. Results are often kept for hours or days,
 * unlike leases, so whole hours are suspicious only in `ttl`. `lock-cli` has the same rule.
 */
export function warnIfLikeMs(
  name: "ttl" | "keep" | "stale",
  seconds: number,
): void {
  if (seconds % 1_000 !== 0 || warned.has(name)) return;
  if (name !== "ttl" && seconds % 3_600 === 0) return;
  warned.add(name);
  const length = seconds < 3_600
    ? `${Math.round(seconds / 60)} minutes`
    : `${(seconds / 3_600).toFixed(1)} hours`;
  warn(
    `${name} is in seconds, so ${seconds} means ${length}. ` +
      `If you meant milliseconds, pass { ${name}Ms: ${seconds} }. Using ${name}Ms also avoids this warning.`,
  );
}
