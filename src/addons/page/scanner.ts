/** Decides when the status page scans for locks, and tells each viewer what the scans have covered. */

import { isTimeout } from "../../backends/postgres/failure.ts";
import type { Backend } from "../../core/backend/backend.ts";
import { withTimeoutFallback } from "../../core/backend/timeout.ts";
import { LockBackendError } from "../../core/common/errors.ts";
import { systemClock } from "../../core/util/clock.ts";
import { isRequestScopedPlatform } from "../../core/util/platform.ts";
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
export const PARTIAL_LIST_AFTER_MS = 400;

/**
 * The pause between two scans, as a multiple of a scan's duration. The first value applies if
 * someone has searched since the last scan started, and the second otherwise. An idle page then
 * sends fewer than 5 commands a second to a server with a million keys.
 */
const SEARCH_PAUSE_FACTOR = 20;
const IDLE_PAUSE_FACTOR = 400;
/** The longest wait of "Scan now". The button is disabled during it, and during the scan. */
const MAX_URGENT_PAUSE_MS = 10_000;
/** The shortest pause of an idle page, and the pause after a single timeout. */
const MIN_IDLE_PAUSE_MS = 4_500;
/** The pause after a scan that failed slowly. It is shorter, so that the page recovers soon. */
const RETRY_PAUSE_FACTOR = 4;
const MAX_RETRY_PAUSE_MS = 30_000;
/**
 * A Worker cancels a scan without notice, for example when its tab is closed. So a scan counts as
 * failed after this multiple of the last scan's duration, but not before the given time.
 */
const CANCELLED_AFTER_FACTOR = 4;
const MIN_CANCELLED_AFTER_MS = 3_000;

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
interface FinishedScan extends Scan, Pauses {
  readonly endedAt: number;
  readonly error: string | undefined;
}

/** Runs one scan at a time for all viewers of a process. Only a request starts a scan. */
export class Scanner {
  readonly #backend: Backend;
  readonly #scanLocks: (startedAt: number) => Promise<void>;
  readonly #isRequestScoped: boolean;
  #runningScan: Scan | undefined;
  /** Settles when the running scan ends. */
  #whenFinished = Promise.resolve();
  #lastScan: FinishedScan | undefined;
  /** Whether a scan has been too slow since the last one that succeeded. */
  #hasTimedOut = false;
  /** The durations of the last two scans. */
  #recentDurationsMs: readonly number[] = [];

  constructor(
    backend: Backend,
    scan: (startedAt: number) => Promise<void>,
    isRequestScoped: boolean = isRequestScopedPlatform,
  ) {
    this.#backend = backend;
    this.#scanLocks = scan;
    this.#isRequestScoped = isRequestScoped;
  }

  /** Starts a scan if one is due, and gives a running scan a moment to finish. */
  async scanIfDue(search: Search, requestedAt: number): Promise<void> {
    const now = systemClock.now();
    if (this.#isRequestScoped) this.#recordFailureIfCancelled(now);
    if (this.#runningScan === undefined) {
      if (now < this.#nextScanAt(search)) return;
      const finished = this.#runAndRecordScan({
        startedAt: requestedAt,
        searchId: search.id,
        isEarly: now < this.#nextScanAt({ ...search, isUrgent: false }),
      });
      // In a Worker, a scan stops with its request, and other requests can't wait for it.
      if (this.#isRequestScoped) return await finished;
      this.#whenFinished = finished;
    }
    await withTimeoutFallback(
      this.#backend,
      PARTIAL_LIST_AFTER_MS,
      this.#whenFinished,
      () => {},
    );
  }

  /** Describes the last scan and the next one to the viewer who made `search`. */
  statusFor(search: Search): ScanStatus {
    const now = systemClock.now();
    const lastScan = this.#lastScan;
    if (lastScan === undefined) return {};
    const hasSucceeded = lastScan.error === undefined;
    const msUntilIfIdle = (at: number) =>
      this.#runningScan === undefined ? Math.max(0, at - now) : undefined;
    return {
      hasScanned: hasSucceeded && didScanStartAfter(lastScan, search),
      scanAgeMs: hasSucceeded ? now - lastScan.startedAt : undefined,
      scanError: lastScan.error,
      scanPauseMs: lastScan.idlePauseMs,
      nextScanMs: msUntilIfIdle(this.#nextScanAt(search)),
      soonestScanMs: msUntilIfIdle(earliestUrgentScanAt(lastScan)),
    };
  }

  /** Whether a scan is running. */
  get isRunning(): boolean {
    return this.#runningScan !== undefined;
  }

  /** Returns when a request with `search` starts the next scan. */
  #nextScanAt(search: Search): number {
    const lastScan = this.#lastScan;
    if (lastScan === undefined) return -Infinity;
    if (didScanStartAfter(lastScan, search)) {
      return lastScan.endedAt + lastScan.idlePauseMs;
    }
    return search.isUrgent
      ? earliestUrgentScanAt(lastScan)
      : lastScan.endedAt + lastScan.searchPauseMs;
  }

  /** Scans, and records the result. It rejects only if a request is sure to be waiting for it. */
  async #runAndRecordScan(scan: Scan): Promise<void> {
    this.#runningScan = scan;
    const startedAt = systemClock.now();
    const elapsedMs = () => systemClock.now() - startedAt;
    try {
      await this.#scanLocks(scan.startedAt);
      this.#hasTimedOut = false;
      this.#recordScanAndDuration(scan, elapsedMs());
    } catch (error) {
      const message = error instanceof Error ? error.message : String(error);
      if (isFullScanTimeout(this.#backend, error)) {
        return this.#recordTimedOutScan(scan, elapsedMs(), message);
      }
      if (elapsedMs() > PARTIAL_LIST_AFTER_MS) {
        const ms = Math.min(
          elapsedMs() * RETRY_PAUSE_FACTOR,
          MAX_RETRY_PAUSE_MS,
        );
        return this.#recordFinishedScan(scan, toFixedPauses(ms), message);
      }
      this.#recordFinishedScan(scan, toFixedPauses(0), message);
      throw error;
    }
  }

  #recordFinishedScan(scan: Scan, pauses: Pauses, error?: string): void {
    if (this.#runningScan === scan) this.#runningScan = undefined;
    this.#lastScan = { ...scan, ...pauses, endedAt: systemClock.now(), error };
  }

  #recordFailureIfCancelled(now: number): void {
    const scan = this.#runningScan;
    const [lastMs = 0] = this.#recentDurationsMs;
    const limitMs = Math.max(
      MIN_CANCELLED_AFTER_MS,
      lastMs * CANCELLED_AFTER_FACTOR,
    );
    if (scan === undefined || now - scan.startedAt < limitMs) return;
    this.#recordFinishedScan(
      scan,
      toFixedPauses(0),
      "the scan did not finish within its request",
    );
  }

  /** Ends a scan whose duration decides the pauses that follow it. */
  #recordScanAndDuration(scan: Scan, tookMs: number, error?: string): void {
    this.#recentDurationsMs = [tookMs, ...this.#recentDurationsMs].slice(0, 2);
    this.#recordFinishedScan(
      scan,
      computePauses(this.#recentDurationsMs),
      error,
    );
  }

  /** Ends a scan that was too slow, and so needs its pause most of all. */
  #recordTimedOutScan(scan: Scan, tookMs: number, error: string): void {
    if (this.#hasTimedOut) {
      return this.#recordScanAndDuration(scan, tookMs, error);
    }
    // One timeout may be due to a stalled connection, so it is followed by a short pause.
    this.#hasTimedOut = true;
    this.#recentDurationsMs = [];
    this.#recordFinishedScan(scan, toFixedPauses(MIN_IDLE_PAUSE_MS), error);
  }
}

/** Returns the pauses that follow scans of these durations. */
function computePauses(durationsMs: readonly number[]): Pauses {
  // A stall or a failover can slow down one scan, so use the faster of the last two.
  const usualMs = Math.min(...durationsMs);
  const factor = durationsMs.length < 2
    ? SEARCH_PAUSE_FACTOR
    : IDLE_PAUSE_FACTOR;
  return {
    searchPauseMs: usualMs * SEARCH_PAUSE_FACTOR,
    idlePauseMs: Math.max(MIN_IDLE_PAUSE_MS, usualMs * factor),
  };
}

/** Whether `scan` started after `search`, so that it can't miss a lock that is held since then. */
function didScanStartAfter(scan: Scan, { id, at }: Search): boolean {
  return scan.startedAt > at || (id !== "" && id === scan.searchId);
}

/** Returns when "Scan now" can start the next scan. It can't skip two pauses in a row. */
function earliestUrgentScanAt(
  { endedAt, isEarly, searchPauseMs }: FinishedScan,
): number {
  return endedAt + (isEarly ? Math.min(searchPauseMs, MAX_URGENT_PAUSE_MS) : 0);
}

/** Returns the same pause for all viewers. */
function toFixedPauses(ms: number): Pauses {
  return { searchPauseMs: ms, idlePauseMs: ms };
}

/** Whether a scan failed because the server has too many entries. */
function isFullScanTimeout(backend: Backend, error: unknown): boolean {
  return backend.scansInOneStep === true && error instanceof LockBackendError &&
    isTimeout(error);
}
