/**
 * Finds the hold in this process that explains a wait. Only an exclusive hold certainly blocks a
 * caller, and only one that covers most of the wait was more to blame than another process.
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

/** The recent holds of a key. It exists while a wait or a hold uses it. */
interface HoldHistory {
  users: number;
  holds: HoldInterval[];
}

const historiesByKeyOf = memoizePerObject(() => new Map<string, HoldHistory>());

/** Registers an exclusive hold. Returns the function that ends it, which can be called again. */
export function startTrackingHold(
  target: object,
  keys: readonly string[],
  span: Span | undefined,
): () => void {
  const hold = { span, since: performance.now(), until: Infinity };
  const [histories, releaseHistories] = retainHistories(target, keys);
  // A wait links only to a hold that covers more than half of it. A hold that has been over for
  // longer than it lasted can no longer do that, so we forget it.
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

/** Registers a wait. Returns the function that ends it, and returns the span of its holder. */
export function startTrackingWait(
  target: object,
  keys: readonly string[],
): () => Span | undefined {
  const start = performance.now();
  const [histories, releaseHistories] = retainHistories(target, keys);
  return () => {
    releaseHistories();
    const end = performance.now();
    const coversMostOfWait = ({ since, until }: HoldInterval) =>
      Math.min(until, end) - Math.max(since, start) > (end - start) / 2;
    return histories.flatMap(({ holds }) => holds).find(coversMostOfWait)?.span;
  };
}

function retainHistories(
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
