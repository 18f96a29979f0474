/** Parses and formats durations, such as the value of `--wait` or the age of a lock. */

const UNITS: readonly [names: RegExp, ms: number][] = [
  [/^(?:ms|milliseconds?)$/, 1],
  [/^s(?:ecs?|econds?)?$/, 1_000],
  [/^m(?:ins?|inutes?)?$/, 60_000],
  [/^h(?:rs?|ours?)?$/, 3_600_000],
  [/^d(?:ays?)?$/, 86_400_000],
  [/^w(?:eeks?)?$/, 604_800_000],
];

/**
 * Reads a duration such as `250ms`, `1h 30min`, `5 minutes`, or a number of seconds. Returns
 * milliseconds, or `undefined` for anything else.
 */
export function tryParseDurationMs(text: string): number | undefined {
  if (/^\d+(?:\.\d+)?$/.test(text)) return Math.round(Number(text) * 1_000);
  if (!/^(?:\d+(?:\.\d+)? ?[a-z]+ ?)+$/.test(text)) return undefined;
  let ms = 0;
  for (const [, amount, name] of text.matchAll(/([\d.]+) ?([a-z]+)/g)) {
    const unit = UNITS.find(([names]) => names.test(name));
    if (unit === undefined) return undefined;
    ms += Number(amount) * unit[1];
  }
  return Math.round(ms);
}

/** Formats a duration in its two largest units, for example `850ms`, `2m 3s` or `4d`. */
export function formatDuration(ms: number): string {
  if (ms < 1_000) return `${Math.round(ms)}ms`;
  const seconds = Math.floor(ms / 1_000);
  const parts = [
    [Math.floor(seconds / 86_400), "d"],
    [Math.floor(seconds / 3_600) % 24, "h"],
    [Math.floor(seconds / 60) % 60, "m"],
    [seconds % 60, "s"],
  ] as const;
  const first = parts.findIndex(([amount]) => amount > 0);
  return parts.slice(first, first + 2).filter(([amount]) => amount > 0)
    .map(([amount, unit]) => `${amount}${unit}`).join(" ");
}

/** Formats the time of day that it was `agoMs` ago, and adds the date if that wasn't today. */
export function formatPastTime(agoMs: number, now: Date = new Date()): string {
  const then = new Date(now.getTime() - agoMs);
  const toTwoDigits = (n: number) => `${n}`.padStart(2, "0");
  const formatDate = (at: Date) =>
    `${at.getFullYear()}-${toTwoDigits(at.getMonth() + 1)}-${
      toTwoDigits(at.getDate())
    }`;
  const time = [then.getHours(), then.getMinutes(), then.getSeconds()]
    .map(toTwoDigits).join(":");
  return formatDate(then) === formatDate(now)
    ? time
    : `${formatDate(then)} ${time}`;
}
