/** What the server part of the page sends to the browser. */

import type { LockHolder, LockInfo } from "../inspect.ts";

/** All that the browser shows. */
export interface View {
  /** The glob pattern of the keys that the page shows. */
  readonly pattern: string;
  /** How many locks match the search. */
  readonly total: number;
  /** How many wait for them. */
  readonly waiting: number;
  /** Whether more may be found. */
  readonly isSearching: boolean;
  /** Whether the user may release locks. */
  readonly canRelease: boolean;
  /** The locks, longest wait first. */
  readonly rows: readonly Row[];
}

/** A lock as the server last told it. */
export interface Row extends LockInfo {
  /** How old that is, in milliseconds. */
  readonly ageMs: number;
  /** The key of another lock that its holder waits for. */
  readonly waitsFor?: string | undefined;
}

/** What went wrong, in place of a view. */
export interface Failure {
  /** A sentence for the user. */
  readonly error: string;
}

/** The holders of any lock: several, one or none. */
export function holdersOf(lock: LockInfo): readonly Partial<LockHolder>[] {
  return lock.holders ?? (lock.held ? [lock] : []);
}
