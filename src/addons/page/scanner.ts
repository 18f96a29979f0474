/**
 * Decides when the status page scans the server for locks, and tells each viewer whether a scan has
 * looked for locks since their latest search.
 */

import { isTimeout } from "../../backends/postgres/failure.ts";
import type { Backend } from "../../core/backend/backend.ts";
import { withTimeoutFallback } from "../../core/backend/timeout.ts";
import { LockBackendError } from "../../core/common/errors.ts";
import { systemClock } from "../../core/util/clock.ts";
import { isRequestScopedPlatform } from "../../core/util/platform.ts";
import type { ScanStatus } from "./view.ts";

/** A viewer's latest search. Opening the page, returning to it and "Scan now" count as searches. */
export interface Search {
  /**
   * When the viewer searched, on the monotonic clock. This is a little later than the real time,
   * because it is computed when the browser's request arrives.
   */
  readonly at: number;
  /**
   * Identifies the search, so that a scan that it has started counts as covering it, even if `at`
   * is later than the start of that scan. It can be empty.
   */
  readonly id: string;
  /** Whether the viewer has pressed "Scan now". */
  readonly isUrgent: boolean;
}

/** How long a request waits for a scan, or looks for rows, before it returns a partial list. */
export const PARTIAL_LIST_AFTER_MS = 400;

/**
 * The pause between two scans, as a multiple of a scan's duration. The search factor applies if
 * someone has searched since the last scan started, and the idle factor otherwise. With the idle
 * factor, the page sends fewer than 5 commands a second to a server with a million keys.
 */
const SEARCH_PAUSE_FACTOR = 20;
const IDLE_PAUSE_FACTOR = 400;
/**
 * The longest time between pressing "Scan now" and the start of the scan. The button is disabled
 * during that wait, and during the scan.
 */
const MAX_URGENT_PAUSE_MS = 10_000;
/**
 * The shortest pause after a successful scan while nobody searches. All viewers also get this pause
 * if a scan that is a single statement times out for the first time since the last success.
 */
const MIN_IDLE_PAUSE_MS = 4_500;
/**
 * If a scan fails after more than `PARTIAL_LIST_AFTER_MS`, the next pause is this multiple of the
 * scan's duration, up to `MAX_RETRY_PAUSE_MS`. The factor is smaller than the search and idle
 * factors, so that the page recovers soon. It doesn't apply to the timeout of a scan that is a
 * single statement: see `#recordTimedOutScan()`.
 */
const RETRY_PAUSE_FACTOR = 4;
const MAX_RETRY_PAUSE_MS = 30_000;
/**
 * Cloudflare Workers cancel a scan without notice, for example when the viewer closes the tab. So
 * on such a platform, a scan counts as failed once it has been running this many times as long as
 * the previous scan took, and for at least `MIN_CANCELLED_AFTER_MS`.
 */
const CANCELLED_AFTER_FACTOR = 4;
const MIN_CANCELLED_AFTER_MS = 3_000;

/** A scan that has started. */
interface Scan {
  /**
   * When the request that started the scan arrived. The scan reads every lock again whose cached
   * state is from before that time.
   */
  readonly startedAt: number;
  /** The id of the search that started the scan. */
  readonly searchId: string;
  /** Whether "Scan now" started the scan before the usual pause was over. */
  readonly isEarly: boolean;
}

/**
 * How long to pause after a scan. `searchPauseMs` applies to a viewer who has searched since that
 * scan started, and `idlePauseMs` to all others.
 */
interface Pauses {
  readonly searchPauseMs: number;
  readonly idlePauseMs: number;
}

/** A scan that has ended. */
interface FinishedScan extends Scan, Pauses {
  readonly endedAt: number;
  readonly error: string | undefined;
}

/**
 * Runs one scan at a time for all viewers that this process serves. There is no timer: only a
 * request from a browser starts a scan.
 */
export class Scanner {
  readonly #backend: Backend;
  readonly #scanLocks: (startedAt: number) => Promise<void>;
  readonly #isRequestScoped: boolean;
  #runningScan: Scan | undefined;
  /** Settles when the running scan ends. */
  #whenFinished = Promise.resolve();
  #lastScan: FinishedScan | undefined;
  /** Whether a scan has timed out since the last successful one. */
  #hasTimedOut = false;
  /** The durations of the last two scans, newest first. */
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
  async scanIfDueAndWaitBriefly(
    search: Search,
    requestedAt: number,
  ): Promise<void> {
    const now = systemClock.now();
    if (this.#isRequestScoped) this.#markOverdueScanAsFailed(now);
    if (this.#runningScan === undefined) {
      if (now < this.#nextScanAt(search)) return;
      const finished = this.#runAndRecordScan({
        startedAt: requestedAt,
        searchId: search.id,
        isEarly: now < this.#nextScanAt({ ...search, isUrgent: false }),
      });
      // On Cloudflare Workers, a scan stops when the request that started it finishes, and no other
      // request can wait for it. So this request waits for the whole scan.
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
    const msUntilUnlessScanning = (at: number) =>
      this.#runningScan === undefined ? Math.max(0, at - now) : undefined;
    return {
      hasScanned: hasSucceeded && didScanStartAfter(lastScan, search),
      scanAgeMs: hasSucceeded ? now - lastScan.startedAt : undefined,
      scanError: lastScan.error,
      scanPauseMs: lastScan.idlePauseMs,
      nextScanMs: msUntilUnlessScanning(this.#nextScanAt(search)),
      soonestScanMs: msUntilUnlessScanning(earliestUrgentScanAt(lastScan)),
    };
  }

  /** Whether a scan is running. */
  get isRunning(): boolean {
    return this.#runningScan !== undefined;
  }

  /** Returns the time from which a request with this `search` may start the next scan. */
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

  /**
   * Runs a scan, and records its outcome. It rejects only if the scan fails within
   * `PARTIAL_LIST_AFTER_MS`. After that time, the request may have stopped waiting for the scan, so
   * that nobody would handle the rejection.
   */
  async #runAndRecordScan(scan: Scan): Promise<void> {
    this.#runningScan = scan;
    const startedAt = systemClock.now();
    const elapsedMs = () => systemClock.now() - startedAt;
    try {
      await this.#scanLocks(scan.startedAt);
      this.#hasTimedOut = false;
      this.#recordScanAndComputePauses(scan, elapsedMs());
    } catch (error) {
      const message = error instanceof Error ? error.message : String(error);
      if (isSingleStatementScanTimeout(this.#backend, error)) {
        return this.#recordTimedOutScan(scan, elapsedMs(), message);
      }
      if (elapsedMs() > PARTIAL_LIST_AFTER_MS) {
        const ms = Math.min(
          elapsedMs() * RETRY_PAUSE_FACTOR,
          MAX_RETRY_PAUSE_MS,
        );
        return this.#recordFinishedScan(
          scan,
          samePauseForAllViewers(ms),
          message,
        );
      }
      this.#recordFinishedScan(scan, samePauseForAllViewers(0), message);
      throw error;
    }
  }

  #recordFinishedScan(scan: Scan, pauses: Pauses, error?: string): void {
    if (this.#runningScan === scan) this.#runningScan = undefined;
    this.#lastScan = { ...scan, ...pauses, endedAt: systemClock.now(), error };
  }

  #markOverdueScanAsFailed(now: number): void {
    const scan = this.#runningScan;
    const [lastMs = 0] = this.#recentDurationsMs;
    const limitMs = Math.max(
      MIN_CANCELLED_AFTER_MS,
      lastMs * CANCELLED_AFTER_FACTOR,
    );
    if (scan === undefined || now - scan.startedAt < limitMs) return;
    this.#recordFinishedScan(
      scan,
      samePauseForAllViewers(0),
      "the scan did not finish within its request",
    );
  }

  /** Records a finished scan, and derives the next pauses from its duration. */
  #recordScanAndComputePauses(
    scan: Scan,
    tookMs: number,
    error?: string,
  ): void {
    this.#recentDurationsMs = [tookMs, ...this.#recentDurationsMs].slice(0, 2);
    this.#recordFinishedScan(
      scan,
      computePauses(this.#recentDurationsMs),
      error,
    );
  }

  /**
   * Records a scan that timed out. Such a scan loads the server most. So from the second timeout
   * on, the next pause is a multiple of the scan's duration, as it is after a successful scan.
   */
  #recordTimedOutScan(scan: Scan, tookMs: number, error: string): void {
    if (this.#hasTimedOut) {
      return this.#recordScanAndComputePauses(scan, tookMs, error);
    }
    // The first timeout may just be due to a stalled connection, so only a short pause follows.
    this.#hasTimedOut = true;
    this.#recentDurationsMs = [];
    this.#recordFinishedScan(
      scan,
      samePauseForAllViewers(MIN_IDLE_PAUSE_MS),
      error,
    );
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

/**
 * Whether `scan` started after the viewer made `search`, or was started by that search. Such a scan
 * can't miss a lock that has been held since the search.
 */
function didScanStartAfter(scan: Scan, { id, at }: Search): boolean {
  return scan.startedAt > at || (id !== "" && id === scan.searchId);
}

/**
 * Returns the earliest time at which "Scan now" can start the next scan. That is normally as soon
 * as the last scan has ended. But the button must not skip two pauses in a row. So if it has
 * already started the last scan early, the viewer waits for `searchPauseMs`, up to
 * `MAX_URGENT_PAUSE_MS`.
 */
function earliestUrgentScanAt(
  { endedAt, isEarly, searchPauseMs }: FinishedScan,
): number {
  return endedAt + (isEarly ? Math.min(searchPauseMs, MAX_URGENT_PAUSE_MS) : 0);
}

/** Returns the same pause for all viewers. */
function samePauseForAllViewers(ms: number): Pauses {
  return { searchPauseMs: ms, idlePauseMs: ms };
}

/**
 * Whether `error` is a timeout on a backend that scans in a single statement, as PostgreSQL does.
 * That statement times out if the server stores too many rows.
 */
function isSingleStatementScanTimeout(
  backend: Backend,
  error: unknown,
): boolean {
  return backend.scansInOneStep === true && error instanceof LockBackendError &&
    isTimeout(error);
}
