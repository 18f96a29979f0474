/**
 * Records on the server when a hold started and which process has it, so that inspection can show
 * both.
 *
 * A "note" is such a record. Until a lock is extended, its start follows from its lease, and it will
 * expire even if its holder is stuck. So only extended locks need a note, and all others cost nothing
 * extra.
 */

import type { Claim, Hold } from "../../../core/backend/backend.ts";
import { toMapKey } from "../../../core/backend/map_key.ts";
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
 * If a lock is extended by its usual lease within this time, we don't record the start of its hold in
 * a note. Its reported start can therefore be off by this much.
 */
const MIN_HELD_MS = 1_000;

/** Writes and removes the notes for the locks of one client. */
export class HoldMetadata {
  readonly #redis: RedisAdapter;
  /** When each hold was noted, oldest first. The entry of a lost lock stays for an hour. */
  readonly #writtenAt = new Map<string, number>();

  constructor(redis: RedisAdapter) {
    this.#redis = redis;
  }

  /** Writes a note for each extended hold in `claims` that needs one and has no recent one. */
  writeIfDue(claims: readonly (Hold & Partial<Claim>)[]): void {
    const now = systemClock.now();
    const dueClaims = claims.filter((claim) => {
      const writtenAt = this.#writtenAt.get(toMapKey(claim)) ?? -Infinity;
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
      this.#writtenAt.delete(toMapKey(claim));
      this.#writtenAt.set(toMapKey(claim), now);
    }
    const name = findProcessName() ?? "";
    this.#sendInBackground(dueClaims.map((claim) => [
      claim,
      claim.heldMs!.toFixed(),
      mayStoreProcessName(claim) ? name : "",
    ]));
  }

  /** Removes the note of a hold that is about to be released. */
  removeIfWritten(hold: Hold): void {
    if (this.#writtenAt.size > 0 && this.#writtenAt.delete(toMapKey(hold))) {
      this.#sendInBackground([[hold, "", ""]]);
    }
  }

  /** Sends the notes without waiting for the reply, because a missing note does no harm. */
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
