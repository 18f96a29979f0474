/** Computes the names of the keys that belong to a lock. */

import { type RedisAdapter, slotPrefixOf } from "../clients/adapter.ts";
import { slotOf, tagFor, tagOf } from "../clients/slots.ts";

/**
 * The suffixes of the keys that belong to a lock:
 *
 * - `line`: the wait queue
 * - `holders`: the holders of a shared lock
 * - `fence`: the last fencing token that was issued
 * - `seen`: the greatest token that `fencedSet()` has seen
 * - `burst`: the calls of a `Debounce`
 * - `watch`: the watchers on one server of a quorum
 * - `result`: the result of `once()`
 * - `since`: when each hold started
 * - `check`: a scratch key for the probes and for `keysAtRest()`
 */
type Derived =
  | "line"
  | "holders"
  | "fence"
  | "seen"
  | "burst"
  | "watch"
  | "result"
  | "since"
  | "check";

/** Returns the keys of a lock, its queue, its fencing counter and its holders. */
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
 * Returns the `keys` for a script that must not run while their slot is being moved, because it
 * would stop halfway, at the first key that it has emptied. In a Cluster, this adds a key that does
 * not exist, so a moving slot refuses the whole script.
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
 * Returns the name of a key that belongs to `key`, in the same Cluster slot. Different locks never
 * get the same name. With `*`, the result is a pattern for all such keys.
 *
 * A key without a closing brace is used whole as the hash tag. Any other key is appended to a tag:
 * its own tag, or a generated tag for its slot. Using only its own tag would give `{a}` and `a` the
 * same name.
 */
export function derivedKey(
  redis: RedisAdapter,
  key: string,
  what: Derived | "*",
): string {
  const slotPrefix = slotPrefixOf(redis);
  if (slotPrefix) {
    // The client's key prefix also affects the slot.
    const whole = slotPrefix + key;
    if (tagOf(whole) === whole) {
      return `{${tagFor(slotOf(whole))}}:${key}:${what}`;
    }
  }
  if (!key.includes("}")) return `{${key}}:${what}`;
  const own = tagOf(key);
  return `{${own === key ? tagFor(slotOf(key)) : own}}:${key}:${what}`;
}

/**
 * Whether `key` is named like a derived key that holds a string, and so could be mistaken for a
 * lock.
 */
export function isDerived(key: string): boolean {
  return /\{[^}]+\}.*:(line|holders|watch|fence|seen|check|result)$/s
    .test(key);
}
