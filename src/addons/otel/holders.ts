/**
 * Finds the holder in this process that made a call wait, so that the span of the wait can link to
 * the span of that hold. A hold is the time from acquiring a lock until its release or loss.
 *
 * We link only to an exclusive hold, because no other kind certainly blocks a caller. It must also
 * cover more than half of the wait, or another process may have caused more of the delay.
 */

import { clientOf } from "../../api/connect.ts";
import type { Backend } from "../../core/backend/backend.ts";
import { memoizePerObject } from "../../core/util/per_object.ts";
import type { Span } from "./api.ts";

interface HoldInterval {
  readonly span: Span | undefined;
  readonly since: number;
  until: number;
}

/**
 * The recent periods in which this process held one key exclusively. `users` counts the calls that
 * currently wait for that key or hold it exclusively, and the history is deleted when the count
 * reaches 0.
 */
interface HoldHistory {
  users: number;
  holds: HoldInterval[];
}

const historiesByKeyOf = memoizePerObject(() => new Map<string, HoldHistory>());

/**
 * Records that this process holds `keys` exclusively from now on. Returns a function that records
 * the release or loss of the lock. Only the first call of that function has an effect.
 */
export function startTrackingExclusiveHolder(
  target: object,
  keys: readonly string[],
  span: Span | undefined,
): () => void {
  const hold = { span, since: performance.now(), until: Infinity };
  const [histories, releaseHistories] = retainHolderHistories(target, keys);
  // Forget earlier holders that no waiter's span can link to any more. A waiter links to a holder
  // only if that holder had the lock for more than half of the wait. That is impossible if the time
  // since the release is longer than the time for which the holder had the lock.
  const mayCoverMostOfAWait = ({ since, until }: HoldInterval) =>
    until - since > hold.since - until;
  for (const history of histories) {
    history.holds = [...history.holds.filter(mayCoverMostOfAWait), hold];
  }
  return () => {
    if (hold.until < Infinity) return;
    hold.until = performance.now();
    releaseHistories();
  };
}

/**
 * Records that a call starts waiting for `keys`. Returns a function to call when the wait ends. If
 * one exclusive holder in this process had the lock for more than half of the wait, that function
 * returns the holder's `lock.hold` span.
 */
export function startTrackingWait(
  target: object,
  keys: readonly string[],
): () => Span | undefined {
  const start = performance.now();
  const [histories, releaseHistories] = retainHolderHistories(target, keys);
  return () => {
    releaseHistories();
    const end = performance.now();
    const coversMostOfWait = ({ since, until }: HoldInterval) =>
      Math.min(until, end) - Math.max(since, start) > (end - start) / 2;
    return histories.flatMap(({ holds }) => holds).find(coversMostOfWait)?.span;
  };
}

/**
 * Gets or creates the history of each key, and keeps those histories until the returned function is
 * called.
 */
function retainHolderHistories(
  target: object,
  keys: readonly string[],
): [HoldHistory[], () => void] {
  const byKey = historiesByKeyOf(clientOf(target as Backend) ?? target);
  const histories = keys.map((key) => {
    const history = byKey.get(key) ?? { users: 0, holds: [] };
    byKey.set(key, history);
    history.users++;
    return history;
  });
  const releaseHistories = () =>
    keys.forEach((key, index) =>
      --histories[index]!.users || byKey.delete(key)
    );
  return [histories, releaseHistories];
}
