/** The sentences of the page. */

import type { View } from "../view.ts";
import { type Hold, type SeenRow, UNLABELLED } from "./holds.ts";

const UNITS: readonly (readonly [ms: number, unit: string])[] = [
  [86_400_000, "days"],
  [3_600_000, "h"],
  [60_000, "min"],
  [1_000, "s"],
];

/** A duration in one unit, which is enough to judge it. */
export function time(ms: number): string {
  if (ms < 1_000) return "under 1 s";
  // From 2 on, so that nothing between 1 and 2 minutes is cut to 1.
  const [size, unit] = UNITS.find(([size]) => ms >= 2 * size) ?? [1_000, "s"];
  return `${Math.floor(ms / size)} ${unit}`;
}

/** Formats a count with its noun: `1 lock`, `2 locks`. */
export function counted(count: number, noun: string): string {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}

/** A time of today, or with its date. */
export function clock(at: number): string {
  const date = new Date(at);
  const isToday = Date.now() - at < 43_200_000;
  return isToday ? date.toLocaleTimeString() : date.toLocaleString();
}

/** For how long somebody has held a lock. */
export function held({ since, isExact }: Hold, now: number): string {
  return (isExact ? "" : "at least ") + time(now - since);
}

/** What becomes of a lease: `renewed`, `52 s left`. */
export function lease(hold: Hold, now: number): string {
  const { endsAt, isRenewed, isOverdue } = hold;
  if (endsAt === Infinity) return "never expires";
  if (isRenewed && !isOverdue) return "renewing";
  const expiry = `expires in ${time(endsAt - now)}`;
  return isOverdue ? `renewal overdue, ${expiry}` : expiry;
}

/** Who waits for less than this waits for no reason to worry. */
export const LONG_MS = 10_000;

/** For how long the first waiter has waited, in milliseconds; -1 if nobody waits. */
export function waitedMs({ line, at }: SeenRow, now: number): number {
  return line?.[0] ? line[0].waitedMs + now - at : -1;
}

/** Returns the text at the top of the page when nobody has waited long. */
export function calmSummary(
  { rows, total, waiting, pattern, isSearching }: View,
  search: string,
  longestMs: number,
): [heading: string, details: string] {
  if (total === 0) {
    const none = search ? "No locks match your search" : "No locks found";
    return [
      isSearching ? "Searching for locks …" : none,
      `This page shows only keys that match "${pattern}". ` +
      "To show other keys, set the pattern option of lockPage().",
    ];
  }
  // A quorum does not report its waiters.
  if (rows.every((row) => row.waiting === undefined)) {
    return ["Locks", "This backend does not report who is waiting."];
  }
  if (waiting === 0) return ["Nobody is waiting", ""];
  return [
    "No long waits",
    `${counted(waiting, "waiter")}. The longest wait is ${time(longestMs)}.`,
  ];
}

/**
 * The lock that is the problem: the one with the longest wait, unless its holder waits for
 * another lock itself. `isDeadlock` if they wait for each other.
 */
export function culpritOf(
  rows: readonly SeenRow[],
  now: number,
): { row: SeenRow; isDeadlock: boolean } | undefined {
  let row: SeenRow | undefined;
  for (const each of rows) {
    if (waitedMs(each, now) > (row ? waitedMs(row, now) : -1)) row = each;
  }
  if (row === undefined) return undefined;
  const path = [row];
  for (;;) {
    const next = rows.find(({ key }) => key === row!.waitsFor);
    if (next === undefined) return { row: row!, isDeadlock: false };
    if (path.includes(next)) return { row: path[0], isDeadlock: true };
    path.push(row = next);
  }
}

/** A hold that began within this time shows that the queue moves. */
const RECENT_MS = 60_000;

/** The hold that was granted lately, while the first waiter waited already. */
export function newestOf(
  row: SeenRow,
  holds: readonly Hold[],
  now: number,
): Hold | undefined {
  const limitMs = Math.min(waitedMs(row, now), RECENT_MS);
  return holds.find(({ isExact, since }) => isExact && now - since < limitMs);
}

/**
 * Who holds the lock that is the problem, and whether that will end by itself: the words
 * before the name of a holder, the name, and those after it.
 */
export function why(
  row: SeenRow,
  holds: readonly Hold[],
  now: number,
  isDeadlock = false,
): [before: string, name: string, after: string] {
  const first = `The first waiter has waited ${time(waitedMs(row, now))}. `;
  const [hold, ...others] = holds;
  if (hold === undefined) return [`${first}Nobody holds the lock now.`, "", ""];
  const newest = newestOf(row, holds, now);
  if (newest !== undefined && !isDeadlock) {
    const ago = time(now - newest.since);
    return [
      first,
      newest.name,
      ` acquired the lock ${ago} ago, so the queue is moving.`,
    ];
  }
  const have = others.length > 0 ? ` and ${others.length} more have` : " has";
  const since = `${have} held the lock for ${held(hold, now)}`;
  return [first, hold.name, `${since}. ${outlook()}`];

  function outlook(): string {
    if (isDeadlock) {
      return `The holder is waiting for ${row.waitsFor}, whose holder is ` +
        "waiting for this lock. This deadlock lasts until one of them gives up.";
    }
    if (hold.endsAt === Infinity) return "The lock never expires.";
    const left = time(hold.endsAt - now);
    if (hold.isOverdue) {
      return `A renewal is overdue, and the lease expires in ${left}.`;
    }
    return hold.isRenewed
      ? "The lease is still being renewed, so it will not expire."
      : `The lease expires in ${left} unless it is renewed.`;
  }
}

/** What a release of `hold` does to the next waiter, and to its job. */
export function effects(
  { line, kind, isForeign }: SeenRow,
  holds: readonly Hold[],
  hold: Hold,
): [next: string, holder: string] {
  const next = line?.[0];
  // Somebody who wants it alone, for example, has to wait for all who share it.
  const isLast = holds.length === 1 || next?.kind === kind;
  const who = next?.label === undefined ? "" : `, ${next.label},`;
  const when = isLast ? "immediately" : "after the other holders release it";
  return [
    next === undefined
      ? "The next caller can acquire the lock."
      : `The next waiter${who} will acquire the lock ${when}.`,
    `Releasing the lock does not stop ${
      hold.name === UNLABELLED ? "its holder" : hold.name
    }, which ${
      isForeign ? "may never notice" : "may take a while to notice"
    } ` +
    "and can keep writing at the same time as the next holder. " +
    "Stop that process first if you can.",
  ];
}
