/**
 * Sends the attempts and releases with which one server of a quorum reserves a lock for the next
 * waiter. That waiter is the one that holds the turn lock: see `quorum/turn_lock.ts`.
 */

import type {
  Claim,
  Grant,
  Hold,
  Refusal,
  Verdict,
} from "../../core/backend/backend.ts";
import type { RedisAdapter } from "./clients/adapter.ts";
import { createBackendErrorThrower } from "./commands/failure.ts";
import { derivedKey, lockQueueFenceHoldersKeys } from "./commands/keys.ts";
import { runScript } from "./commands/script.ts";
import { useEvalIfCustomOwner } from "./lua/release.ts";
import {
  ACQUIRE_AS_TURN_HOLDER,
  RELEASE_OR_RESERVE,
} from "./lua/reservations.ts";

/**
 * Makes one attempt for a quorum's next waiter. If the lock is taken, the attempt leaves a marker
 * on this server, so that the holder's release reserves the lock for that waiter.
 */
export function acquireAsTurnHolder(
  redis: RedisAdapter,
  { key, owner, ttlMs }: Claim,
  fencing: "with token" | "without token",
): Promise<Grant | Refusal> {
  const [lock, , fence] = lockQueueFenceHoldersKeys(redis, key);
  const keys = [lock, fence, derivedKey(redis, key, "watch")] as const;
  const isFenced = fencing === "with token";
  const args = [owner, String(ttlMs), isFenced ? "1" : ""] as const;
  return runScript(redis, ACQUIRE_AS_TURN_HOLDER, keys, args);
}

/**
 * Releases the lock on one server of a quorum. If the quorum's next waiter has requested it, the
 * lock is reserved for that waiter instead of becoming free. The result `wanted` means that the
 * lock is still held, because it has waiters in this server's own queue.
 */
export function releaseOrReserveForWaiter(
  redis: RedisAdapter,
  hold: Hold,
): Promise<Verdict | "wanted"> {
  const { key, owner } = hold;
  const [lock, queue] = lockQueueFenceHoldersKeys(redis, key);
  const keys = [lock, queue, derivedKey(redis, key, "watch")] as const;
  return runScript(
    redis,
    useEvalIfCustomOwner(hold, RELEASE_OR_RESERVE),
    keys,
    [
      owner,
    ],
  )
    .catch(createBackendErrorThrower("release", key, redis));
}
