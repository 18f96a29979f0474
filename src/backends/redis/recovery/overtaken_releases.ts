/**
 * Refuses the attempt of a custom owner that gets between the two commands of that owner's release.
 * A release takes a second command if the lock has waiters. Such an attempt finds its own owner and
 * is granted, but the second command then passes the lock on.
 *
 * Attempts don't wait for the release instead, because a lost reply would then block their owner.
 */

import type { Grant, Hold, Refusal } from "../../../core/backend/backend.ts";
import { memoizePerObject } from "../../../core/util/per_object.ts";
import type { RedisAdapter } from "../clients/adapter.ts";

/** The attempts of a client's custom owners that are in flight, and whose grant would be valid. */
const pendingAttemptsOf = memoizePerObject(() => new Set<Hold>());

/** Settles like `attempt`, but with a refusal if `invalidatePendingAttempts()` names its owner in the meantime. */
export async function refuseIfLockPassedOn(
  redis: RedisAdapter,
  { key, owner }: Hold,
  attempt: Promise<Grant | Refusal>,
): Promise<Grant | Refusal> {
  const hold = { key, owner };
  const attempts = pendingAttemptsOf(redis).add(hold);
  try {
    const result = await attempt;
    return result.granted && !attempts.has(hold) ? { granted: false } : result;
  } finally {
    attempts.delete(hold);
  }
}

/** Call this when sending the command that passes the lock of this owner to a waiter. */
export function invalidatePendingAttempts(
  redis: RedisAdapter,
  { key, owner }: Hold,
): void {
  const attempts = pendingAttemptsOf(redis);
  for (const hold of attempts) {
    if (hold.key === key && hold.owner === owner) attempts.delete(hold);
  }
}
