/** Chooses and orders the locks that the status page shows. */

import type { LockInfo } from "../../api/inspect.ts";
import { isExtended, listHolders } from "./view.ts";

/** A cached lock. Times are those of the monotonic clock. */
export interface Seen {
  readonly lock: LockInfo;
  /** When the server replied. */
  readonly at: number;
  readonly isLeader: boolean;
  /** See `Row.keptId`. */
  readonly keptId?: string | undefined;
  /** When the oldest hold started, if that is known. */
  readonly since?: number | undefined;
}

/** Shorter holds are normal, so the page doesn't highlight them. This is two default leases. */
const LONG_HOLD_MS = 60_000;

/** Returns a test of whether a lock's key, labels or processes contain `text`. `*` is a wildcard. */
export function matcherOf(text: string): (lock: LockInfo) => boolean {
  if (text === "") return () => true;
  const parts = text.trim().toLowerCase().split("*");
  const has = (words = "") => {
    let at = 0;
    return parts.every((part) => {
      const found = words.toLowerCase().indexOf(part, at);
      at = found + part.length;
      return found >= 0;
    });
  };
  return (lock) =>
    has(lock.key) || listHolders(lock).some(({ process }) => has(process)) ||
    [...listHolders(lock), ...lock.line ?? []].some(({ label }) => has(label));
}

/**
 * Returns the `count` most urgent locks in order. Sorting all locks would block the process, so
 * this sorts a short list whenever it is full, and skips the locks that can't get into it.
 */
export function mostUrgent(all: readonly Seen[], count: number): Seen[] {
  const best: Seen[] = [];
  let last: Seen | undefined;
  for (const seen of all) {
    if (last !== undefined && byUrgency(seen, last) > 0) continue;
    if (best.push(seen) < 2 * count) continue;
    best.sort(byUrgency).splice(count);
    last = best.at(-1);
  }
  return best.sort(byUrgency).slice(0, count);
}

/**
 * Finds the long hold that is most likely to be hung. Leaders and kept locks are meant to last, so
 * they don't count. A lease that runs out by itself may be a cooldown, so other holds come first.
 */
export function findLongHold(all: readonly Seen[]): Seen | undefined {
  let found: Seen | undefined;
  for (const seen of all) {
    if (seen.isLeader || seen.keptId !== undefined) continue;
    if (heldMsOf(seen) < LONG_HOLD_MS) continue;
    if (found === undefined || bySuspicion(seen, found) < 0) found = seen;
  }
  return found;
}

/**
 * Returns the id of the oldest hold if it is kept on purpose. Near its end, such a lease looks like
 * any other, so it stays kept as long as nobody has renewed it since `before`.
 */
export function keptIdOf(
  lock: LockInfo,
  before: Seen | undefined,
): string | undefined {
  const holder = oldestOf(lock);
  const leftMs = (lock: LockInfo) => oldestOf(lock).remainingMs ?? Infinity;
  const isStillKept = before !== undefined && before.keptId === holder.id &&
    leftMs(lock) <= leftMs(before.lock);
  return isExtended(holder) || isStillKept ? holder.id : undefined;
}

/**
 * Returns when the oldest hold started. Each reply gives a slightly different start, so this keeps
 * the first one. Otherwise, every read would reorder locks that were acquired together, and bring
 * others to the top that have to be read too.
 */
export function sinceOf(
  lock: LockInfo,
  at: number,
  before: Seen | undefined,
): number | undefined {
  const { heldMs } = oldestOf(lock);
  if (heldMs === undefined) return undefined;
  const known = before?.since ?? Infinity;
  return Math.abs(at - heldMs - known) < 1_000 ? known : at - heldMs;
}

/** Sorts by the longest wait, then by the longest hold. Standbys come after other waiters. */
function byUrgency(a: Seen, b: Seen): number {
  return compare(waitingSince(a), waitingSince(b)) ||
    compare(heldSince(a), heldSince(b)) || compare(a.lock.key, b.lock.key);
}

/** Sorts the locks that refuse all callers first, then those that never expire, then the oldest. */
function bySuspicion(a: Seen, b: Seen): number {
  return compare(hasRoom(a), hasRoom(b)) ||
    compare(willExpire(a), willExpire(b)) ||
    compare(heldSince(a), heldSince(b)) || compare(a.lock.key, b.lock.key);
}

/** Whether another reader, or another caller who wants a permit, could acquire the lock now. */
function hasRoom({ lock }: Seen): boolean {
  const { kind, waiting, permits = 0, holderCount = Infinity } = lock;
  return !waiting && (kind === "shared" || holderCount < permits);
}

function willExpire({ lock }: Seen): boolean {
  const { autoExtend, isGuarded, remainingMs } = oldestOf(lock);
  return !autoExtend && !isGuarded && remainingMs !== undefined;
}

function waitingSince({ lock, at, isLeader }: Seen): number {
  if (!lock.line?.[0]) return Infinity;
  return isLeader ? Number.MAX_SAFE_INTEGER : at - lock.line[0].waitedMs;
}

function heldSince({ since = Infinity }: Seen): number {
  return since;
}

function heldMsOf({ lock }: Seen): number {
  return oldestOf(lock).heldMs ?? -Infinity;
}

/** Returns the oldest holder. An exclusive lock describes its holder itself. */
function oldestOf(lock: LockInfo) {
  return lock.holders?.[0] ?? lock;
}

function compare<T>(a: T, b: T): number {
  if (a < b) return -1;
  return a > b ? 1 : 0;
}
