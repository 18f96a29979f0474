/** The data that the status page's handler sends to the browser. */

import type { LockHolder, LockInfo } from "../inspect.ts";

/** Everything that the browser shows. */
export interface View {
  /** The glob pattern of the keys that the page shows. */
  readonly pattern: string;
  /** How many locks match the search. */
  readonly total: number;
  /** The total number of positions in the queues of those locks, not counting standbys. */
  readonly waiting: number;
  /** Whether a scan is still running, so that more locks may appear. */
  readonly isSearching: boolean;
  /** Why the last scan timed out, if it did. Locks without waiters may then be missing. */
  readonly scanError?: string | undefined;
  /** Whether the user may release locks. */
  readonly canRelease: boolean;
  /** The locks, longest wait first. Standbys come after all other waiters. */
  readonly rows: readonly Row[];
}

/** A lock as the server last reported it. */
export interface Row extends LockInfo {
  /** The age of this data, in milliseconds. */
  readonly ageMs: number;
  /** Whether the holder is a leader, and the waiters are its standbys. */
  readonly isLeader?: boolean | undefined;
  /** The key of another lock that has a waiter with the same label as this lock's holder. */
  readonly waitsFor?: string | undefined;
}

/** Returns the holders of any kind of lock as a list. */
export function listHolders(lock: LockInfo): readonly Partial<LockHolder>[] {
  return lock.holders ?? (lock.held ? [lock] : []);
}
