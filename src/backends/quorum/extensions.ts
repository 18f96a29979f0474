/**
 * Extends locks on one server of a quorum, and guards against a delayed shortening.
 *
 * The quorum continues without a slow server, so a command for a shorter lease may still be in
 * flight to that server when we request a longer one.
 */

import type { Backend, Claim } from "../../core/backend/backend.ts";
import { hasNoReply, LockBackendError } from "../../core/common/errors.ts";
import { mapKeyOf } from "../../core/common/map_key.ts";
import type { ExtensionOutcome } from "../../core/hold/renewal.ts";

/** The extensions of each member that may shorten a lease, until they are answered. */
const shortening = new WeakMap<Backend, Set<Claim>>();
/** How many to remember, as some never are. */
const MOST = 1_000;

/** As `Backend.extend()`. No lock counts as extended that an earlier command may yet shorten. */
export async function extendAt(
  member: Backend,
  claims: readonly Claim[],
  atLeast?: boolean,
): Promise<readonly ExtensionOutcome[]> {
  if (member.shorten !== undefined) {
    // It keeps a late shortening from having an effect by itself.
    const shorten = async (claim: Claim) =>
      (await member.shorten!(claim)).verdict;
    return await (atLeast
      ? member.extend(claims, true)
      : Promise.all(claims.map(shorten)));
  }
  const unanswered = shortening.get(member) ?? new Set();
  shortening.set(member, unanswered);
  const earlier = new Set(
    [...unanswered].map(({ key, owner }) => mapKeyOf(owner, key)),
  );
  if (!atLeast) claims.forEach((claim) => unanswered.add(claim));
  const [oldest] = unanswered;
  if (unanswered.size > MOST) unanswered.delete(oldest);
  return (await member.extend(claims, atLeast)).map((answer, i) => {
    const { key, owner } = claims[i];
    if (!hasNoReply(answer)) unanswered.delete(claims[i]);
    if (answer !== "done" || !earlier.has(mapKeyOf(owner, key))) return answer;
    const why = "an earlier request to shorten the lease has no reply yet";
    return new LockBackendError(key, `Cannot extend "${key}": ${why}`);
  });
}
