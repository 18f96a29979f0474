/** Sends the attempts and releases with which a quorum's server reserves a lock for the next waiter. */

import type {
  Claim,
  Grant,
  Hold,
  Refusal,
  Verdict,
} from "../../core/backend/backend.ts";
import type { RedisAdapter } from "./clients/adapter.ts";
import { createBackendErrorThrower } from "./commands/failure.ts";
import { derivedKey, lockAndDerivedKeys } from "./commands/keys.ts";
import { runScript } from "./commands/script.ts";
import { withFullTextIfCustomOwner } from "./lua/release.ts";
import {
  ACQUIRE_AS_TURN_HOLDER,
  RELEASE_OR_RESERVE,
} from "./lua/reservations.ts";

/** Makes one attempt for the process that has the turn. */
export function acquireAsTurnHolder(
  redis: RedisAdapter,
  { key, owner, ttlMs }: Claim,
  fencing: "with token" | "without token",
): Promise<Grant | Refusal> {
  const [lock, , fence] = lockAndDerivedKeys(redis, key);
  const keys = [lock, fence, derivedKey(redis, key, "watch")] as const;
  const isFenced = fencing === "with token";
  const args = [owner, String(ttlMs), isFenced ? "1" : ""] as const;
  return runScript(redis, ACQUIRE_AS_TURN_HOLDER, keys, args);
}

/** Releases the lock, and reserves it if the process with the turn is polling. */
export function releaseOrReserveForTurn(
  redis: RedisAdapter,
  hold: Hold,
): Promise<Verdict | "wanted"> {
  const { key, owner } = hold;
  const [lock, queue] = lockAndDerivedKeys(redis, key);
  const keys = [lock, queue, derivedKey(redis, key, "watch")] as const;
  return runScript(
    redis,
    withFullTextIfCustomOwner(hold, RELEASE_OR_RESERVE),
    keys,
    [
      owner,
    ],
  )
    .catch(createBackendErrorThrower("release", key, redis));
}
