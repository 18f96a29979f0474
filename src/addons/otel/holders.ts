/**
 * Finds the hold in this process that explains a wait. Only an exclusive hold certainly blocks a
 * caller, and only one that covers most of the wait was more to blame than another process.
 */

import { clientOf } from "../../api/connect.ts";
import type { Backend } from "../../core/backend/backend.ts";
import { perObject } from "../../core/util/per_object.ts";
import type { Span } from "./api.ts";

interface Hold {
  readonly span: Span | undefined;
  readonly since: number;
  until: number;
}

/** The recent holds of a key. It exists while a wait or a hold uses it. */
interface History {
  users: number;
  holds: Hold[];
}

const historiesOf = perObject(() => new Map<string, History>());

/** Registers an exclusive hold. Returns the function that ends it, which can be called again. */
export function beginHold(
  on: object,
  keys: readonly string[],
  span: Span | undefined,
): () => void {
  const hold = { span, since: performance.now(), until: Infinity };
  const [histories, leave] = enter(on, keys);
  // A wait links only to a hold that covers more than half of it. A hold that has been over for
  // longer than it lasted can no longer do that, so we forget it.
  const canExplain = ({ since, until }: Hold) =>
    until - since > hold.since - until;
  for (const it of histories) it.holds = [...it.holds.filter(canExplain), hold];
  return () => {
    if (hold.until < Infinity) return;
    hold.until = performance.now();
    leave();
  };
}

/** Registers a wait. Returns the function that ends it, and returns the span of its holder. */
export function beginWait(
  on: object,
  keys: readonly string[],
): () => Span | undefined {
  const start = performance.now();
  const [histories, leave] = enter(on, keys);
  return () => {
    leave();
    const end = performance.now();
    const explains = ({ since, until }: Hold) =>
      Math.min(until, end) - Math.max(since, start) > (end - start) / 2;
    return histories.flatMap(({ holds }) => holds).find(explains)?.span;
  };
}

function enter(on: object, keys: readonly string[]): [History[], () => void] {
  const byKey = historiesOf(clientOf(on as Backend) ?? on);
  const histories = keys.map((key) => {
    const history = byKey.get(key) ?? { users: 0, holds: [] };
    byKey.set(key, history);
    history.users++;
    return history;
  });
  const leave = () =>
    keys.forEach((key, at) => --histories[at]!.users || byKey.delete(key));
  return [histories, leave];
}
