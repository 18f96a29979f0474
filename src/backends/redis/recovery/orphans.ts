/**
 * Removes orphans: the locks and queued requests that a lost reply or a failover has left on the
 * server, although no caller uses them.
 *
 * There is one remedy for both faults: we remove the owner from the lock and its queue, and retry
 * until the server confirms the removal or the lease has expired. Every hold has its own owner, so
 * this never takes a lock from anyone else. Two methods apply the remedy:
 *
 * - `releaseAndDequeueInBackground()`, if a command got no reply, or its caller has given up.
 * - `startRemovingOrphans()`, if a server that missed our latest releases may have taken over.
 *
 * An orphan that is left behind in any other way expires with its lease.
 */

import type { Claim, Hold, Verdict } from "../../../core/backend/backend.ts";
import { CLEAN_UP_WAIT_MS } from "../../../core/backend/clean_up_wait.ts";
import { joinOwnerAndKey } from "../../../core/backend/map_key.ts";
import { decodeOwnerLease } from "../../../core/common/owner_lease.ts";
import {
  hasFencingToken,
  hasNotificationChannel,
  permitsOf,
  SEVERAL_HOLDERS,
} from "../../../core/common/owners.ts";
import { isCrossSlotError } from "../../../core/common/retries.ts";
import { runOrTimeOut, systemClock } from "../../../core/util/clock.ts";
import { memoizePerObject } from "../../../core/util/per_object.ts";
import { CleanUps } from "../../shared/clean_up_retries.ts";
import { mayBeTestDouble, type RedisAdapter } from "../clients/adapter.ts";
import { mayConcernOnlySomeKeys, toBackendError } from "../commands/failure.ts";
import {
  derivedKey,
  lockQueueFenceHoldersKeys,
  withSlotMoveGuardKey,
} from "../commands/keys.ts";
import { createFailoverDetector } from "../commands/failovers.ts";
import { onReconnect } from "../commands/reconnects.ts";
import {
  defineScript,
  runScript,
  runScriptWithFullText,
} from "../commands/script.ts";
import {
  QUEUE_TTL_MS,
  RELEASE_TO_NEXT,
  toQueueMember,
} from "../lua/queue_scripts.ts";
import { buildReleaseCommand, RELEASE_WITHOUT_QUEUE } from "../lua/release.ts";
import { HoldMetadata } from "./hold_metadata.ts";
import { type FinishedHold, RecentReleases } from "./missed_releases.ts";

/**
 * Records that the server has replied to a release. It takes that reply, and returns the result to
 * report to the caller.
 */
export type FinishRelease = (verdict: Verdict) => Verdict;

/**
 * How many owners one script looks for. The script blocks the server, and on Redis 7.0 with
 * client-side caching its run time grows with the square of the number of keys.
 */
const MAX_PER_SCRIPT = 100;

/**
 * Returns the indexes of the owners that the server may still have, as holders or in the queue. An
 * owner whose lock has several holders always counts as found.
 *
 * Keys: the lock and the queue of each owner. Arguments: each owner and its queue member.
 */
export const FIND = defineScript({
  lua: `local found = {}
for i = 1, #KEYS, 2 do
  local holder = redis.pcall("GET", KEYS[i])
  if holder == ARGV[i] or holder == "${SEVERAL_HOLDERS}" or
    redis.call("ZSCORE", KEYS[i + 1], ARGV[i + 1]) then
    found[#found + 1] = (i - 1) / 2
  end
end
return found`,
  decode: (reply) => (reply as unknown[]).map(Number),
});

/** Tracks and removes the locks and queued requests that one client may have left on its server. */
export class OrphanCleaner {
  /**
   * Stores when each lock was acquired. It is `undefined` for a client that may be a test double.
   */
  readonly holdMetadata: HoldMetadata | undefined;
  readonly #redis: RedisAdapter;
  readonly #cleanUps: CleanUps;
  readonly #recentReleases = new RecentReleases();
  readonly #checkForFailover: (key: string) => void;
  /**
   * The latest search for locks whose release the server has missed. `due` has the locks that it
   * still has to look for, and `whenDone` resolves when the search has finished.
   */
  #latestSearch:
    | { readonly due: Claim[]; readonly whenDone: Promise<void> }
    | undefined;
  /** Whether `#sendReleaseAndDequeue()` has already sent the full text of `RELEASE_TO_NEXT`. */
  #hasSentQueueScript = false;

  constructor(redis: RedisAdapter) {
    this.#redis = redis;
    this.#cleanUps = new CleanUps(() => this.#isClosed);
    this.#checkForFailover = createFailoverDetector(
      redis,
      () => this.startRemovingOrphans(),
    );
    this.holdMetadata = mayBeTestDouble(redis)
      ? undefined
      : new HoldMetadata(redis);
    onReconnect(redis, () => this.startRemovingOrphans());
  }

  /**
   * Whether the client was closed. We stop sending releases then, because any command after QUIT
   * would only make the client report a closed connection.
   */
  get #isClosed(): boolean {
    return this.#redis.isClosed?.() ?? false;
  }

  /**
   * Cancels the releases that we are retrying in the background for these keys and owners. Call
   * this before requesting their locks. A custom owner may have held its lock before, and a retry
   * of that earlier release would free the new lock.
   *
   * @returns A promise to await before sending the request, if such a release may be in flight.
   */
  cancelBackgroundReleasesFor(
    holds: readonly FinishedHold[],
  ): Promise<unknown> | undefined {
    this.#checkForFailover(holds[0]!.key);
    for (const hold of holds) {
      if (hold.isChosen) this.#recentReleases.recordOwnerReuse(hold);
    }
    if (this.#cleanUps.isEmpty) return undefined;
    const inFlight = holds.flatMap((hold) =>
      this.#cleanUps.stopRetriesAndAwaitInFlight(joinOwnerAndKey(hold)) ?? []
    );
    return inFlight.length > 0 ? Promise.all(inFlight) : undefined;
  }

  /**
   * Call this before sending the release of `hold`. It removes the lock's metadata in the
   * background, and returns the function to call with the server's reply. Only that function adds
   * the lock to the recent releases, which we repeat after a failover. If the lock were added
   * earlier, `startRemovingOrphans()` could remove the lock before the release reaches the server,
   * and the release would then report a lost lock.
   */
  removeMetadataAndTrackRelease(hold: Hold): FinishRelease {
    this.holdMetadata?.removeIfWritten(hold);
    const resendCountBefore = this.#redis.resendCount?.();
    return (verdict) => {
      if (verdict === "done") {
        this.recordOwnerFinished(hold);
        return verdict;
      }
      this.#markFinishedAndRemovePreviousOwner(hold);
      this.removeStaleRequestInBackground(hold);
      // The server says that the owner doesn't hold the lock. But if the client has resent commands
      // meanwhile, the release may have run twice, and freed the lock the first time.
      return resendCountBefore === this.#redis.resendCount?.()
        ? verdict
        : "unclear";
    };
  }

  /**
   * Records that an owner is done with its lock or its queued request, so that we can remove that
   * owner from a new primary after a failover. If a Cluster master has been replaced, this also
   * starts the search for such owners.
   */
  recordOwnerFinished(hold: Hold): void {
    this.#checkForFailover(hold.key);
    this.#recentReleases.recordFinished(hold);
  }

  /**
   * Call this instead of `recordOwnerFinished()` if the server has not confirmed that
   * this owner had the lock. If we had changed the lock's owner to this one, the server may have
   * missed that change. It would then still have the lock under the previous owner, so we remove
   * that owner too.
   */
  #markFinishedAndRemovePreviousOwner(hold: Hold): void {
    const previousHold = this.#recentReleases.findHoldBeforeOwnerChange(hold);
    this.recordOwnerFinished(hold);
    if (previousHold !== undefined) {
      void this.#releaseUnlessOwnerReusable(previousHold);
    }
  }

  /** Records that the lock of `hold` now belongs to `newOwner`. */
  recordOwnerChange(hold: Hold, newOwner: string): void {
    this.#recentReleases.recordOwnerChange(hold, newOwner);
  }

  /**
   * Removes the queued request through which this owner got its lock. Call this when the server
   * says that the owner doesn't hold the lock. A replica that was promoted before it learned of the
   * grant still has the request in its queue.
   */
  removeStaleRequestInBackground(hold: Hold): void {
    if (queueMemberOrEmpty(hold) !== "") {
      void this.#releaseUnlessOwnerReusable(hold);
    }
  }

  /**
   * Removes the owner of `claim` from the lock and its queue, in the background.
   *
   * @param pending The owner's last command, if it has no reply yet. That command may reach the
   * server after the removal, so we wait briefly for its reply, and then remove the owner again.
   * @param queueMember The owner's entry in the queue's sorted set, or an empty string if it has
   * none.
   */
  releaseAndDequeueInBackground(
    claim: Claim,
    pending?: Promise<unknown>,
    queueMember: string = queueMemberOrEmpty(claim),
  ): void {
    this.holdMetadata?.removeIfWritten(claim);
    void this.#releaseAndDequeueWithRetries(claim, queueMember, pending);
    this.#markFinishedAndRemovePreviousOwner(claim);
  }

  /**
   * Starts to remove the recently released locks and queued requests that the server still has.
   * Called after a reconnect or a failover, because the server may have missed their releases.
   */
  startRemovingOrphans(): void {
    // Stop the previous search, because the new search looks for the same locks too.
    this.#latestSearch?.due.splice(0);
    const due = this.#recentReleases.listPossibleOrphans();
    this.#latestSearch = { due, whenDone: this.#findAndRemoveOrphans(due) };
  }

  /**
   * Resolves when the releases that we are retrying in the background have finished. This
   * implements `Backend.waitForDiscards()`.
   */
  async waitForBackgroundReleases(limitMs?: number): Promise<void> {
    // A caller that passes no limit may be about to exit the process. So also wait for the search
    // for locks whose release the server has missed.
    if (limitMs === undefined) await this.#latestSearch?.whenDone;
    await this.#cleanUps.waitUntilEmptyOrGiveUp(limitMs);
  }

  /**
   * Asks the server which of the `due` locks it still has, and removes those. It sends one command
   * at a time, so that renewals of other locks are not delayed. Each command goes through
   * `CleanUps`, which retries it while the server is not ready.
   */
  async #findAndRemoveOrphans(due: Claim[]): Promise<void> {
    // In a Cluster, one script can't read keys in different slots.
    const batchSize = this.#redis.isCluster ? 1 : MAX_PER_SCRIPT;
    while (due.length > 0 && !this.#isClosed) {
      const batch = due.splice(0, batchSize);
      const forMs = Math.max(...batch.map(({ ttlMs }) => ttlMs));
      await this.#cleanUps.startWithRetries(
        `search ${due.length}`,
        forMs,
        async () => {
          const found = await askServerWhichLocksRemain(this.#redis, batch);
          for (const hold of found) {
            await this.#releaseUnlessOwnerReusable(hold);
          }
        },
      );
    }
  }

  /**
   * Removes an owner from a lock that it is done with, unless the same owner may have acquired the
   * lock again.
   */
  async #releaseUnlessOwnerReusable(hold: Hold): Promise<void> {
    const claim = this.#recentReleases.toClaimUnlessOwnerReusable(hold);
    if (claim !== undefined) {
      await this.#releaseAndDequeueWithRetries(
        claim,
        queueMemberOrEmpty(claim),
      );
    }
  }

  /**
   * Removes the owner of `claim` from the lock and its queue, and retries in the background if that
   * fails. Resolves after the first try, whether or not it succeeded.
   */
  #releaseAndDequeueWithRetries(
    claim: Claim,
    queueMember: string,
    pending?: Promise<unknown>,
  ): Promise<void> {
    const { ttlMs } = claim;
    // Retry until the lock would have expired anyway. For a queued request, that takes longer: the
    // request can be granted until its queue expires, and its lease starts only with the grant.
    const forMs = queueMember === "" ? ttlMs : ttlMs + QUEUE_TTL_MS;
    return this.#cleanUps.startWithRetries(
      joinOwnerAndKey(claim),
      forMs,
      async () => {
        await this.#sendReleaseAndDequeue(claim, queueMember);
        if (pending === undefined) return;
        // Wait only briefly for the pending command. If its reply comes later, the code that
        // receives the reply starts another removal of the owner.
        await runOrTimeOut(systemClock, CLEAN_UP_WAIT_MS, () => pending).catch(
          () => {},
        );
        await this.#sendReleaseAndDequeue(claim, queueMember);
      },
    );
  }

  /**
   * Makes one try to remove an owner from the lock and its queue.
   *
   * We send the script's full text instead of its hash, because the client may be closed right
   * afterwards, and could then not resend the script after a NOSCRIPT error. The exception is the
   * long script `RELEASE_TO_NEXT`, whose text we send only the first time.
   */
  async #sendReleaseAndDequeue(hold: Hold, queueMember: string): Promise<void> {
    if (this.#isClosed) return;
    const redis = this.#redis;
    const { key, owner } = hold;
    const isPlainLock = queueMember === "" && permitsOf(owner) === 0;
    const sendReleaseUnlessWaiters = () =>
      runScriptWithFullText(redis, ...buildReleaseCommand(redis, hold));
    try {
      if (isPlainLock && await sendReleaseUnlessWaiters() !== "wanted") return;
      const runQueueScript = this.#hasSentQueueScript
        ? runScript
        : runScriptWithFullText;
      this.#hasSentQueueScript = true;
      const keys = withSlotMoveGuardKey(
        redis,
        lockQueueFenceHoldersKeys(redis, key),
      );
      await runQueueScript(redis, RELEASE_TO_NEXT, keys, [
        owner,
        "",
        "",
        queueMember,
      ]);
    } catch (cause) {
      if (!isCrossSlotError(toBackendError("release", key, cause, redis))) {
        throw cause;
      }
      // The client's key prefix has put the queue on another shard than the lock. The queue can't
      // be used then, so only the lock itself needs to be removed.
      await runScriptWithFullText(redis, RELEASE_WITHOUT_QUEUE, [key], [owner]);
    }
  }
}

/**
 * Returns those of `holds` that the server may still have. If the server refuses to read their keys
 * in one command, this function returns all of them, so that the caller releases each one
 * separately.
 */
async function askServerWhichLocksRemain(
  redis: RedisAdapter,
  holds: readonly Claim[],
): Promise<readonly Claim[]> {
  const keys = holds
    .flatMap(({ key }) => [key, derivedKey(redis, key, "line")]);
  const args = holds.flatMap((hold) => [hold.owner, queueMemberOrEmpty(hold)]);
  try {
    const found = await runScript(redis, FIND, keys, args);
    return holds.filter((_, i) => found.includes(i));
  } catch (cause) {
    const error = toBackendError("release", keys[0]!, cause, redis);
    if (mayConcernOnlySomeKeys(error)) return holds;
    throw error;
  }
}

/**
 * Reconstructs the queue member with which an owner waited for its lock. Returns an empty string
 * unless the library generated the owner, and the owner names a channel for notifications.
 */
function queueMemberOrEmpty({ key, owner }: Hold): string {
  const lease = decodeOwnerLease(owner);
  if (lease === undefined || !hasNotificationChannel(owner)) return "";
  const fencing = hasFencingToken(owner);
  return toQueueMember({ key, owner, ttlMs: lease.leaseMs, fencing });
}

/** Returns the `OrphanCleaner` of a client, which all backends of that client share. */
export const orphanCleanerOf = memoizePerObject((redis: RedisAdapter) =>
  new OrphanCleaner(redis)
);
