/**
 * Stores a hold's metadata on the server: when the hold started, and which process has it.
 * `inspectLock()` shows both.
 *
 * Until a lock is extended, its start can be computed from its remaining lease, and the lock
 * expires even if its holder is stuck. So we store metadata only for extended locks, and all other
 * locks cost nothing extra.
 */

import type { Claim, Hold } from "../../../core/backend/backend.ts";
import { joinOwnerAndKey } from "../../../core/backend/map_key.ts";
import { decodeOwnerLease } from "../../../core/common/owner_lease.ts";
import { systemClock } from "../../../core/util/clock.ts";
import {
  findProcessName,
  mayStoreProcessName,
} from "../../shared/process_name.ts";
import type { RedisAdapter } from "../clients/adapter.ts";
import { derivedKey } from "../commands/keys.ts";
import { runScript } from "../commands/script.ts";
import { isSharded } from "../commands/split.ts";
import { METADATA_TTL_MS, WRITE_METADATA } from "../lua/held_since.ts";

/**
 * If a lock is extended within this time after its grant, and the new lease is as long as the
 * first, we store no metadata. `inspectLock()` then takes the extension for the grant, so the start
 * that it reports can be late by this much.
 */
const MIN_HELD_MS = 1_000;

/** Writes and removes the metadata for the locks of one client. */
export class HoldMetadata {
  readonly #redis: RedisAdapter;
  /**
   * When we last wrote the metadata for each key and owner, oldest first. A lock is removed from
   * this map when it is released. A lost lock stays in the map for an hour.
   */
  readonly #writtenAt = new Map<string, number>();

  constructor(redis: RedisAdapter) {
    this.#redis = redis;
  }

  /**
   * Writes the metadata of locks that were just extended, in the background. It skips a lock that
   * was only just acquired (see `MIN_HELD_MS`), or whose metadata we wrote less than half of
   * `METADATA_TTL_MS` ago.
   */
  writeUnlessRecent(claims: readonly (Hold & Partial<Claim>)[]): void {
    const now = systemClock.now();
    const dueClaims = claims.filter((claim) => {
      const writtenAt = this.#writtenAt.get(joinOwnerAndKey(claim)) ??
        -Infinity;
      const { heldMs = 0, owner, ttlMs } = claim;
      const leaseMs = decodeOwnerLease(owner)?.leaseMs;
      const hasDifferentLease = leaseMs !== undefined && ttlMs !== leaseMs;
      const isNeeded = heldMs > MIN_HELD_MS ||
        (heldMs > 0 && hasDifferentLease);
      return isNeeded && now - writtenAt > METADATA_TTL_MS / 2;
    });
    if (dueClaims.length === 0) return;
    for (const [name, writtenAt] of this.#writtenAt) {
      if (now - writtenAt < METADATA_TTL_MS) break;
      this.#writtenAt.delete(name);
    }
    for (const claim of dueClaims) {
      this.#writtenAt.delete(joinOwnerAndKey(claim));
      this.#writtenAt.set(joinOwnerAndKey(claim), now);
    }
    const name = findProcessName() ?? "";
    this.#sendInBackground(dueClaims.map((claim) => [
      claim,
      claim.heldMs!.toFixed(),
      mayStoreProcessName(claim) ? name : "",
    ]));
  }

  /** Removes the metadata of a hold that is about to be released, if we have written any. */
  removeIfWritten(hold: Hold): void {
    if (
      this.#writtenAt.size > 0 && this.#writtenAt.delete(joinOwnerAndKey(hold))
    ) {
      this.#sendInBackground([[hold, "", ""]]);
    }
  }

  /**
   * Runs `WRITE_METADATA` for these records. We neither wait for the reply nor report an error,
   * because missing metadata does no harm.
   */
  #sendInBackground(
    records: readonly (readonly [Hold, string, string])[],
  ): void {
    const groups = isSharded(this.#redis)
      ? records.map((record) => [record])
      : [records];
    for (const group of groups) {
      const keys = group.flatMap(([{ key }]) => [
        key,
        derivedKey(this.#redis, key, "since"),
      ]);
      const args = group.flatMap((
        [{ owner }, ...record],
      ) => [owner, ...record]);
      runScript(this.#redis, WRITE_METADATA, keys, args).catch(() => {});
    }
  }
}
