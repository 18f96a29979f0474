/** Decides when the status page scans for locks, and tells each viewer what the scans have covered. */

import { isTimeout } from "../../backends/postgres/failure.ts";
import type { Backend } from "../../core/backend/backend.ts";
import { withTimeout } from "../../core/backend/timeout.ts";
import { LockBackendError } from "../../core/common/errors.ts";
import { systemClock } from "../../core/util/clock.ts";
import { endWithRequest } from "../../core/util/platform.ts";
import type { ScanStatus } from "./view.ts";

/** A viewer's latest search. Opening the page, returning to it and "Scan now" count as searches. */
export interface Search {
  /** When it happened, on the monotonic clock. The request's travel time makes this too late. */
  readonly at: number;
  /** Lets a search recognize the scan that it has started, however late `at` is. Can be empty. */
  readonly id: string;
  /** Whether the viewer has pressed "Scan now". */
  readonly isUrgent: boolean;
}

/** How long a request waits for a scan, or looks for rows, before it returns a partial list. */
export const PATIENCE_MS = 400;

/**
 * The pause between two scans, as a multiple of a scan's duration. The first value applies if
 * someone has searched since the last scan started, and the second otherwise. An idle page then
 * sends fewer than 5 commands a second to a server with a million keys.
 */
const SEARCH_PAUSE = 20;
const IDLE_PAUSE = 400;
/** The longest wait of "Scan now". The button is disabled during it, and during the scan. */
const MAX_URGENT_PAUSE_MS = 10_000;
/** The shortest pause of an idle page, and the pause after a single timeout. */
const SHORTEST_PAUSE_MS = 4_500;
/** The pause after a scan that failed slowly. It is shorter, so that the page recovers soon. */
const RETRY_PAUSE = 4;
const LONGEST_RETRY_PAUSE_MS = 30_000;
/**
 * A Worker cancels a scan without notice, for example when its tab is closed. So a scan counts as
 * failed after this multiple of the last scan's duration, but not before the given time.
 */
const CANCELLED_AFTER = 4;
const CANCELLED_AFTER_MS = 3_000;

/** A scan that has started. */
interface Scan {
  /** When its request arrived. The scan reads every lock that was last read before then. */
  readonly startedAt: number;
  /** The id of the search that started it. */
  readonly searchId: string;
  /** Whether "Scan now" has skipped the pause before it. */
  readonly isEarly: boolean;
}

/** How long to pause after a scan, for a viewer who has searched since, and for one who hasn't. */
interface Pauses {
  readonly searchPauseMs: number;
  readonly idlePauseMs: number;
}

/** A scan that has ended. */
interface PastScan extends Scan, Pauses {
  readonly endedAt: number;
  readonly error: string | undefined;
}

/** Runs one scan at a time for all viewers of a process. Only a request starts a scan. */
export class Scanner {
  readonly #on: Backend;
  readonly #scan: (startedAt: number) => Promise<void>;
  readonly #endsWithRequest: boolean;
  #running: Scan | undefined;
  /** Settles when the running scan ends. */
  #finished = Promise.resolve();
  #last: PastScan | undefined;
  /** Whether a scan has been too slow since the last one that succeeded. */
  #hasTimedOut = false;
  /** The durations of the last two scans. */
  #tookMs: readonly number[] = [];

  constructor(
    on: Backend,
    scan: (startedAt: number) => Promise<void>,
    endsWithRequest: boolean = endWithRequest,
  ) {
    this.#on = on;
    this.#scan = scan;
    this.#endsWithRequest = endsWithRequest;
  }

  /** Starts a scan if one is due, and gives a running scan a moment to finish. */
  async scanIfDue(search: Search, requestedAt: number): Promise<void> {
    const now = systemClock.now();
    if (this.#endsWithRequest) this.#giveUpIfCancelled(now);
    if (this.#running === undefined) {
      if (now < this.#dueAt(search)) return;
      const finished = this.#run({
        startedAt: requestedAt,
        searchId: search.id,
        isEarly: now < this.#dueAt({ ...search, isUrgent: false }),
      });
      // In a Worker, a scan stops with its request, and other requests can't wait for it.
      if (this.#endsWithRequest) return await finished;
      this.#finished = finished;
    }
    await withTimeout(this.#on, PATIENCE_MS, this.#finished, () => {});
  }

  /** Describes the last scan and the next one to the viewer who made `search`. */
  statusFor(search: Search): ScanStatus {
    const now = systemClock.now();
    const last = this.#last;
    if (last === undefined) return {};
    const hasSucceeded = last.error === undefined;
    const msUntil = (at: number) =>
      this.#running === undefined ? Math.max(0, at - now) : undefined;
    return {
      hasScanned: hasSucceeded && isAfter(last, search),
      scanAgeMs: hasSucceeded ? now - last.startedAt : undefined,
      scanError: last.error,
      scanPauseMs: last.idlePauseMs,
      nextScanMs: msUntil(this.#dueAt(search)),
      soonestScanMs: msUntil(soonestAfter(last)),
    };
  }

  /** Whether a scan is running. */
  get isRunning(): boolean {
    return this.#running !== undefined;
  }

  /** Returns when a request with `search` starts the next scan. */
  #dueAt(search: Search): number {
    const last = this.#last;
    if (last === undefined) return -Infinity;
    if (isAfter(last, search)) return last.endedAt + last.idlePauseMs;
    return search.isUrgent
      ? soonestAfter(last)
      : last.endedAt + last.searchPauseMs;
  }

  /** Scans, and records the result. It rejects only if a request is sure to be waiting for it. */
  async #run(scan: Scan): Promise<void> {
    this.#running = scan;
    const startedAt = systemClock.now();
    const tookMs = () => systemClock.now() - startedAt;
    try {
      await this.#scan(scan.startedAt);
      this.#hasTimedOut = false;
      this.#endWithDuration(scan, tookMs());
    } catch (error) {
      const message = error instanceof Error ? error.message : String(error);
      if (isTooSlow(this.#on, error)) {
        return this.#endAfterTimeout(scan, tookMs(), message);
      }
      if (tookMs() > PATIENCE_MS) {
        const ms = Math.min(tookMs() * RETRY_PAUSE, LONGEST_RETRY_PAUSE_MS);
        return this.#end(scan, pauseOf(ms), message);
      }
      this.#end(scan, pauseOf(0), message);
      throw error;
    }
  }

  #end(scan: Scan, pauses: Pauses, error?: string): void {
    if (this.#running === scan) this.#running = undefined;
    this.#last = { ...scan, ...pauses, endedAt: systemClock.now(), error };
  }

  #giveUpIfCancelled(now: number): void {
    const scan = this.#running;
    const [lastMs = 0] = this.#tookMs;
    const limitMs = Math.max(CANCELLED_AFTER_MS, lastMs * CANCELLED_AFTER);
    if (scan === undefined || now - scan.startedAt < limitMs) return;
    this.#end(scan, pauseOf(0), "the scan did not finish within its request");
  }

  /** Ends a scan whose duration decides the pauses that follow it. */
  #endWithDuration(scan: Scan, tookMs: number, error?: string): void {
    this.#tookMs = [tookMs, ...this.#tookMs].slice(0, 2);
    this.#end(scan, pausesAfter(this.#tookMs), error);
  }

  /** Ends a scan that was too slow, and so needs its pause most of all. */
  #endAfterTimeout(scan: Scan, tookMs: number, error: string): void {
    if (this.#hasTimedOut) return this.#endWithDuration(scan, tookMs, error);
    // One timeout may be due to a stalled connection, so it is followed by a short pause.
    this.#hasTimedOut = true;
    this.#tookMs = [];
    this.#end(scan, pauseOf(SHORTEST_PAUSE_MS), error);
  }
}

/** Returns the pauses that follow scans of these durations. */
function pausesAfter(tookMs: readonly number[]): Pauses {
  // A stall or a failover can slow down one scan, so use the faster of the last two.
  const usualMs = Math.min(...tookMs);
  const factor = tookMs.length < 2 ? SEARCH_PAUSE : IDLE_PAUSE;
  return {
    searchPauseMs: usualMs * SEARCH_PAUSE,
    idlePauseMs: Math.max(SHORTEST_PAUSE_MS, usualMs * factor),
  };
}

/** Whether `scan` started after `search`, so that it can't miss a lock that is held since then. */
function isAfter(scan: Scan, { id, at }: Search): boolean {
  return scan.startedAt > at || (id !== "" && id === scan.searchId);
}

/** Returns when "Scan now" can start the next scan. It can't skip two pauses in a row. */
function soonestAfter({ endedAt, isEarly, searchPauseMs }: PastScan): number {
  return endedAt + (isEarly ? Math.min(searchPauseMs, MAX_URGENT_PAUSE_MS) : 0);
}

/** Returns the same pause for all viewers. */
function pauseOf(ms: number): Pauses {
  return { searchPauseMs: ms, idlePauseMs: ms };
}

/** Whether a scan failed because the server has too many entries. */
function isTooSlow(on: Backend, error: unknown): boolean {
  return on.scansInOneStep === true && error instanceof LockBackendError &&
    isTimeout(error);
}
