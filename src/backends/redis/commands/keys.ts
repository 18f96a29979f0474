/** The names of the keys that belong to a lock. */

import { type RedisAdapter, slotPrefixOf } from "../clients/adapter.ts";
import { slotOf, tagFor, tagOf } from "../clients/slots.ts";

/**
 * The keys that belong to a lock: its wait queue, the holders of a shared lock, the last
 * fencing token drawn, the greatest token seen by `fencedSet()`, the calls of a debounce,
 * the watchers of a quorum's member, the result of `once()`, since when it is held, and
 * what `min_replicas.ts` tries to write.
 */
export type Derived =
  | "line"
  | "holders"
  | "fence"
  | "seen"
  | "burst"
  | "watch"
  | "result"
  | "since"
  | "check";

/** The keys of a lock, its queue, its fencing counter and its holders. */
export function keysOf(
  redis: RedisAdapter,
  key: string,
): [lock: string, queue: string, fence: string, holders: string] {
  return [
    key,
    derivedKey(redis, key, "line"),
    derivedKey(redis, key, "fence"),
    derivedKey(redis, key, "holders"),
  ];
}

/**
 * The `keys` for a script that must not run while their slot is being moved: it would stop
 * halfway, at the first key that it has emptied. So in a Cluster it names one more key, which
 * does not exist. A moving slot then refuses the whole script.
 */
export function keysAtRest<Keys extends readonly string[]>(
  redis: RedisAdapter,
  keys: Keys,
): Keys {
  if (!redis.isCluster) return keys;
  const all: readonly string[] = [...keys, derivedKey(redis, keys[0], "check")];
  return all as Keys;
}

/**
 * The name of a key that belongs to `key`, in the same slot of a Cluster. No other key
 * has the same name there.
 *
 * `*` makes a pattern for all of them.
 *
 * A key without a closing brace becomes a hash tag as a whole. Otherwise it comes after a
 * tag: its own, or one for its slot. With its own name alone, `{a}` and `a` would share
 * one.
 */
export function derivedKey(
  redis: RedisAdapter,
  key: string,
  what: Derived | "*",
): string {
  const slotPrefix = slotPrefixOf(redis);
  if (slotPrefix) {
    // The prefix that the client adds counts for the slot as well.
    const whole = slotPrefix + key;
    if (tagOf(whole) === whole) {
      return `{${tagFor(slotOf(whole))}}:${key}:${what}`;
    }
  }
  if (!key.includes("}")) return `{${key}}:${what}`;
  const own = tagOf(key);
  return `{${own === key ? tagFor(slotOf(key)) : own}}:${key}:${what}`;
}

/** Whether `key` is such a key with a string value, as locks have. */
export function isDerived(key: string): boolean {
  return /\{[^}]+\}.*:(line|holders|watch|fence|seen|check|result)$/s
    .test(key);
}
