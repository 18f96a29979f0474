/**
 * Prevents a false grant when a custom owner acquires a lock while it is still releasing that lock.
 *
 * If the lock has waiters, the release takes two commands, and this can happen:
 *
 * 1. The first command finds the waiters, and leaves the lock with its owner.
 * 2. A new attempt of the same owner finds that owner in the key, and is granted.
 * 3. The second command passes the lock to a waiter, so two callers believe that they hold it.
 *
 * We therefore turn such a grant into a refusal. We don't make the attempt wait for the release,
 * because a release whose reply is lost would then block the owner.
 */

import type { Grant, Hold, Refusal } from "../../../core/backend/backend.ts";
import { memoizePerObject } from "../../../core/util/per_object.ts";
import type { RedisAdapter } from "../clients/adapter.ts";

/**
 * For each client, the attempts of custom owners that have no reply yet. If a release starts to
 * pass an owner's lock to a waiter, that owner's attempts are removed from the set. An attempt that
 * is missing when its reply arrives counts as refused.
 */
const pendingAttemptsOf = memoizePerObject(() => new Set<Hold>());

/**
 * Returns the result of `attempt`. A grant becomes a refusal if a release of the same owner has
 * started to pass the lock to a waiter in the meantime: see `invalidatePendingAttempts()`.
 */
export async function refuseIfPassedToWaiter(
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

/**
 * Makes this owner's unanswered attempts for this key count as refused. Call it when sending the
 * command that passes the owner's lock to a waiter.
 */
export function invalidatePendingAttempts(
  redis: RedisAdapter,
  { key, owner }: Hold,
): void {
  const attempts = pendingAttemptsOf(redis);
  for (const hold of attempts) {
    if (hold.key === key && hold.owner === owner) attempts.delete(hold);
  }
}
