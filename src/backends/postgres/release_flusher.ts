/**
 * Makes releases survive a crash or failover of the server.
 *
 * The server replies to a release before the release is on disk, which saves a third of the time
 * for a lock. If the server crashes right afterwards, or a standby takes over, the lock comes back
 * and stays taken until its lease ends.
 *
 * So we send a "flush": one statement that waits for the disk on behalf of all recent releases. The
 * flush also reports which locks have come back, because a server can crash and recover without any
 * error in this process. A flush after every release would double the disk's work.
 */

import type { Hold } from "../../core/backend/backend.ts";
import { isSafeToRetry } from "../../core/common/retries.ts";
import { decodeOwnerLease } from "../../core/common/owner_lease.ts";
import {
  runOrTimeOut,
  setReplyTimer,
  systemClock,
} from "../../core/util/clock.ts";
import { runTraced } from "../../core/util/tracing.ts";
import type { BaseDatabase } from "./base_database.ts";
import { isWrongIsolation } from "./failure.ts";

/**
 * How long to wait between a release and its flush, the statement that waits until the release is
 * on disk. Meanwhile, more releases can join the same flush, or a new grant of the same key can
 * make the flush unnecessary.
 */
const FLUSH_DELAY_MS = 50;
/** If a flush has no reply after this long, it is sent once more. */
const RESEND_AFTER_MS = 1_000;
/** If a flush still has no reply after this long, the next release starts a flush of its own. */
const FLUSH_TIMEOUT_MS = 5_000;
/**
 * The SQLSTATE that a standby replies with if it gets the statement that flushes releases to disk.
 * Its message is "cannot assign TransactionIds during recovery".
 */
const INTERNAL_ERROR = "XX000";
/** How `pg` and postgres.js report that all connections of a pool were busy for too long. */
const POOL_IS_FULL =
  /timeout exceeded when trying to connect|seconds for a connection/;

/** A release, with the time of its reply. */
interface RecentRelease extends Hold {
  readonly repliedAt: number;
}

/** Tracks the recent releases of one client until they are on disk. */
export class ReleaseFlusher {
  readonly #database: BaseDatabase;
  readonly #releaseAgain: (hold: Hold) => void;
  /** The releases that may not be on disk yet, by key. */
  readonly #unflushedByKey = new Map<string, Set<RecentRelease>>();
  /** Until this time, a running `#flushUntilAllOnDisk()` takes care of new releases too. */
  #busyUntil = -Infinity;
  /** Cancels the timer for the next flush. */
  #cancelTimer = () => {};

  /** @param releaseAgain Releases a lock again, and retries until the server replies. */
  constructor(database: BaseDatabase, releaseAgain: (hold: Hold) => void) {
    this.#database = database;
    this.#releaseAgain = releaseAgain;
  }

  /**
   * Records a release that the server has confirmed but may not have written to disk yet, and makes
   * sure that a statement will flush it.
   */
  trackAndScheduleFlush(hold: Hold): void {
    const repliedAt = systemClock.now();
    const releasesOfKey = this.#unflushedByKey.get(hold.key) ?? new Set();
    this.#unflushedByKey.set(
      hold.key,
      releasesOfKey.add({ ...hold, repliedAt }),
    );
    if (repliedAt < this.#busyUntil) return;
    void runTraced({ name: "background" }, () => this.#flushUntilAllOnDisk());
  }

  /**
   * Stops tracking the releases of `key` that the server confirmed before the time `sentAt`. Call
   * this when an exclusive lock that was requested at `sentAt` has been granted. The server writes
   * a grant to disk before it replies, so all earlier releases are on disk too, and need no flush.
   */
  forgetReleasesBefore(key: string, sentAt: number): void {
    for (const release of this.#unflushedByKey.get(key) ?? []) {
      if (release.repliedAt < sentAt) this.#stopTracking(release);
    }
  }

  /** Stops tracking a release, and returns whether it was still tracked. */
  #stopTracking(release: RecentRelease): boolean {
    const releasesOfKey = this.#unflushedByKey.get(release.key);
    if (!releasesOfKey?.delete(release)) return false;
    if (releasesOfKey.size === 0) this.#unflushedByKey.delete(release.key);
    return true;
  }

  /** Flushes without waiting for more releases, and cancels the timer if no release is left. */
  async flushNow(): Promise<void> {
    await this.#flushAndRepeatLostReleases();
    // Keep the timer if another release has finished in the meantime.
    if (this.#isFlushNeeded) return;
    this.#cancelTimer();
    this.#busyUntil = -Infinity;
  }

  get #isFlushNeeded(): boolean {
    return this.#unflushedByKey.size > 0 && !this.#database.isClosed;
  }

  async #flushUntilAllOnDisk(): Promise<void> {
    while (this.#isFlushNeeded) {
      const now = systemClock.now();
      this.#busyUntil = now + FLUSH_TIMEOUT_MS;
      const [releasesOfFirstKey] = this.#unflushedByKey.values();
      const [first] = releasesOfFirstKey!;
      const leftMs = first!.repliedAt + FLUSH_DELAY_MS - now;
      if (leftMs > 0) {
        // A platform such as AWS Lambda can freeze the process during this wait, and connections
        // may die meanwhile. When the process resumes, `setReplyTimer()` waits one more turn of the
        // event loop. So the pool's overdue timers close those connections before the flush can use
        // one.
        await new Promise<void>((resolve) => {
          this.#cancelTimer = setReplyTimer(systemClock, resolve, leftMs);
        });
      } else {
        // If the primary dies, the flush may never get a reply, so send it again. Do that only
        // once, because the primary may just be waiting for its standby, and each flush that we
        // send would then block another connection of the pool.
        const flushing = new Promise<void>((resolve, reject) => {
          this.#cancelTimer = resolve;
          this.#flushAndRepeatLostReleases().then(resolve, reject);
        });
        await runOrTimeOut(systemClock, RESEND_AFTER_MS, () => flushing)
          .catch(() =>
            Promise.race([flushing, this.#flushAndRepeatLostReleases()])
          );
      }
    }
    this.#busyUntil = -Infinity;
  }

  async #flushAndRepeatLostReleases(): Promise<void> {
    if (!this.#isFlushNeeded) return;
    const releases = [...this.#unflushedByKey.values()].flatMap((
      releasesOfKey,
    ) => [...releasesOfKey]);
    let undone: readonly RecentRelease[] = [];
    try {
      undone = await this.#database.flushAndFindHeld(releases);
    } catch (cause) {
      if (POOL_IS_FULL.test(String(cause))) return;
      const error = this.#database.toBackendError(
        "release",
        releases[0]!.key,
        cause,
      );
      const { reply } = error;
      const mayHaveCrashed = reply === undefined || reply === INTERNAL_ERROR ||
        isWrongIsolation(cause) || isSafeToRetry(error);
      if (mayHaveCrashed) undone = releases;
    }
    for (const release of undone) {
      // Don't repeat the release of a custom owner, because that owner may hold the lock again by
      // now. We recognize a generated owner by the lease length that is encoded in it.
      if (decodeOwnerLease(release.owner) === undefined) continue;
      if (this.#stopTracking(release)) this.#releaseAgain(release);
    }
    for (const release of releases) this.#stopTracking(release);
  }
}
