/** Writes a value unless a later holder of the lock has written before. */

import { fencedWrites } from "./backends/redis/features/fencing.ts";
import { ONE_SERVER, requireMember } from "./core/backend/capability.ts";
import { connect, type LockTarget } from "./connect.ts";
import { withReplyLimit } from "./core/backend/timeout.ts";
import {
  checkKey,
  checkOptions,
  checkString,
  kindOf,
  outOfRange,
  wrongType,
} from "./core/common/checks.ts";
import { readTtlOptions } from "./core/common/ttl.ts";

/** Options of {@linkcode fencedSet}. */
export interface FencedSetOptions {
  /**
   * For how many seconds to keep the value and its token. Default: until they are
   * deleted.
   */
  ttl?: number | undefined;
  /** The same as `ttl`, in milliseconds. Pass only one of the two. */
  ttlMs?: number | undefined;
}

/**
 * Writes a string to Redis, unless a greater fencing token was used for `key` before. Use
 * it for data on the same server as the lock.
 *
 * The greatest token is kept as `{key}:seen`, for as long as the value. All writers of
 * the key have to use this function, and the server must not evict keys.
 *
 * @param on Where to write; see {@linkcode acquireLock}.
 * @param key The key to write to, not that of the lock.
 * @param value The string to write.
 * @param fencingToken The token of the lock that protects the key: `lock.fencingToken`.
 * @param options How long to keep the value.
 * @returns `true` if it was written, `false` if the token was too old.
 * @throws {LockBackendError} The server failed, or did not answer in time.
 * @throws {TypeError | RangeError} An argument is bad; nothing was sent.
 *
 * @example
 * ```ts
 * import { fencedSet, withLock } from "@dreamer/utils/lock";
 * import { memory } from "@dreamer/utils/lock/memory";
 *
 * const here = memory();
 * await withLock(here, "lock:report:7", async (lock) => {
 *   if (!await fencedSet(here, "report:7", "…", lock.fencingToken!)) {
 *     throw new Error("a later holder was here before us");
 *   }
 * }, { fencing: true });
 * ```
 */
export async function fencedSet(
  on: LockTarget,
  key: string,
  value: string,
  fencingToken: number,
  options: FencedSetOptions = {},
): Promise<boolean> {
  checkKey("write", key);
  const action = `write "${key}"`;
  checkString(action, "value", value, kindOf(value));
  const rule = "fencingToken must be a positive safe integer";
  if (typeof fencingToken !== "number") wrongType(action, rule, fencingToken);
  if (!Number.isSafeInteger(fencingToken) || fencingToken < 1) {
    outOfRange(action, rule, fencingToken);
  }
  checkOptions(action, options, new Set(["ttl", "ttlMs"]));
  const ttlMs = readTtlOptions(action, options);
  const connected = connect(on, "on", fencedWrites);
  const backend = requireMember(connected, "writeFenced", action, ONE_SERVER);
  const writing = backend.writeFenced({ key, value, fencingToken, ttlMs });
  return await withReplyLimit(backend, "write", key, writing);
}
