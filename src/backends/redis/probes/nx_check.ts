/**
 * Whether a client of unknown kind honours what a lock is made of. An object may
 * have `set` and `eval` and read their arguments otherwise: then everybody gets
 * every lock. So it has to keep a second `SET … NX` out, once, before a lock is
 * granted through it.
 */

import { drawOwner } from "../../../core/common/owners.ts";
import type { RedisAdapter } from "../clients/adapter.ts";
import { inText } from "../clients/text.ts";
import { derivedKey } from "../commands/keys.ts";
import { noteProgress } from "../commands/progress.ts";

/**
 * What a trial came to: the client is `proven`; it has a `fault`; or it gave a
 * `reply` to the first SET that grants nothing: `null`, as the double of a test
 * for which all is taken, or something that is no reply to SET.
 */
export type Proof =
  | { readonly proven: true }
  | { readonly fault: string }
  | { readonly reply: unknown };

/** How long the key lasts that it is tried on, should nobody delete it. */
const TRIAL_MS = 5_000;

/** Tries the client behind `redis` on a key beside `key`. */
export function checkNx(redis: RedisAdapter, key: string): Promise<Proof> {
  return attempt(redis, key).catch((cause) => {
    if (!String(cause).includes("NOPERM")) throw cause;
    // Its user may have the right to just this lock, and to the keys that belong to it.
    return attempt(redis, derivedKey(redis, key, "check"));
  });
}

async function attempt(
  redis: RedisAdapter,
  key: string,
  isLast = false,
): Promise<Proof> {
  // Named like what is kept beside locks, which no list of locks shows.
  const trial = `${key}:{${drawOwner()}}:seen`;
  const owner = drawOwner();
  const set = async (owner: string) => {
    const reply = await redis.setIfAbsent(trial, owner, "PX", TRIAL_MS);
    noteProgress(redis);
    return reply;
  };
  const first = await set(owner);
  if (typeof first === "boolean" || first === undefined) {
    // As clients do that take callbacks.
    return { fault: `its answer to SET is ${first}` };
  }
  // A client that sent it twice tells of the second time only.
  const isOurs = inText(first) === "OK" ||
    first === null && await holderOf(redis, trial) === owner;
  if (!isOurs) return { reply: first };
  const second = await set(drawOwner());
  const leftMs = await remove(redis, trial, owner);
  if (second !== null && second !== undefined) {
    // The key may have expired in between, or the server may have lost it.
    if (!isLast) return await attempt(redis, key, true);
    return { fault: "it sets a key that exists in spite of NX" };
  }
  if (leftMs === -1) return { fault: "it sets a key without its expiry" };
  return { proven: true };
}

async function holderOf(redis: RedisAdapter, key: string): Promise<string> {
  const holder = await (redis.unverified?.get?.(key) ??
    redis.eval(`return redis.call("GET", KEYS[1])`, [key], []));
  return String(inText(holder));
}

/** Deletes the key; what was left of it in ms, -1 if it had no expiry. */
async function remove(
  redis: RedisAdapter,
  key: string,
  owner: string,
): Promise<unknown> {
  const lua = `local left = redis.call("PTTL", KEYS[1])
redis.call("DEL", KEYS[1])
return left`;
  try {
    // With its owner, as a double may take any script for the release.
    return await redis.eval(lua, [key], [owner]);
  } catch (error) {
    // One that knows no other script than ours keeps its keys in memory.
    if (redis.unverified?.del === undefined) throw error;
    return undefined;
  } finally {
    await redis.unverified?.del?.(key);
  }
}
