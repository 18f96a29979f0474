/** Releases a lock, whoever holds it. */

import { inspection } from "./backends/redis/features/inspect.ts";
import { requireMember } from "./core/backend/capability.ts";
import { connect, type LockTarget } from "./connect.ts";
import type { Backend, Entry } from "./core/backend/backend.ts";
import { isReleased } from "./core/backend/claim.ts";
import { withReplyLimit } from "./core/backend/timeout.ts";
import { checkKey, checkOptions, checkString } from "./core/common/checks.ts";
import { publicIdOf } from "./core/common/public_id.ts";
import { inspectable, INSPECTED } from "./inspect.ts";

/** Options of {@linkcode forceRelease}. */
export interface ForceReleaseOptions {
  /**
   * Releases only this hold: an `id` that {@linkcode inspectLock} returned. So it can't hit
   * the next holder, nor others who share the lock. Waiters of one process that use one
   * grant in a row count as one hold: see `localTurns`. Of more than 100 holders, only
   * those that `inspectLock` lists now are found. Default, also for `undefined`: all holders.
   */
  id?: string | undefined;
}

/**
 * Releases a lock, whoever holds it, and passes it to the next waiter. Use it only if the
 * holder is gone or stuck: until the old holder learns of it, two may hold the lock. It
 * learns of it at once if it had waited for the lock and can be notified. Otherwise it
 * does with its next renewal, `extend()` or `release()`.
 *
 * With `permits` or `shared`, it releases the lock of all holders, unless `id` names one.
 * It never releases a lock that is acquired after the call has ended, also if it failed.
 *
 * @param on Where the lock lives; see {@linkcode acquireLock}.
 * @param key The key of the lock.
 * @param options Which hold to release.
 * @returns Whether the lock was held, by the holder that `id` names if there is one.
 * @throws {LockBackendError} The server failed. Or the value of the key is not a string,
 * and so not a lock: it stays as it is.
 * @throws {TypeError | RangeError} An argument is bad; nothing was sent.
 *
 * @example
 * ```ts
 * import { acquireLock, forceRelease } from "@dreamer/utils/lock";
 * import { memory } from "@dreamer/utils/lock/memory";
 *
 * const here = memory();
 * const lock = await acquireLock(here, "report");
 * if (!await forceRelease(here, "report")) throw new Error("nobody had it");
 * if (await lock.release()) throw new Error("still ours");
 * ```
 *
 * @example Only the holder that was seen
 * ```ts
 * import { acquireLock, forceRelease, inspectLock } from "@dreamer/utils/lock";
 * import { memory } from "@dreamer/utils/lock/memory";
 *
 * const here = memory();
 * const seen = await acquireLock(here, "report");
 * const { id } = await inspectLock(here, "report");
 * await seen.release();
 * await using next = await acquireLock(here, "report");
 * // Without an id, nobody held it.
 * if (id && await forceRelease(here, "report", { id })) throw new Error("hit the next");
 * next.assertHeld();
 * ```
 */
export async function forceRelease(
  on: LockTarget,
  key: string,
  options: ForceReleaseOptions = {},
): Promise<boolean> {
  checkKey("free a lock", key);
  const action = `free "${key}"`;
  checkOptions(action, options, new Set(["id"]));
  const { id } = options;
  if (id !== undefined) checkString(action, "id", id);
  const found = connect(on, "on", inspection);
  const backend = requireMember(found, "forceRelease", action, INSPECTED);
  let isOver = false;
  const releasing = id === undefined
    ? backend.forceRelease(key, () => !isOver)
    : releaseById(backend, key, id);
  const reply = withReplyLimit(backend, "release", key, releasing);
  return await reply.finally(() => isOver = true);
}

async function releaseById(
  backend: Backend,
  key: string,
  id: string,
): Promise<boolean> {
  const { owner, holders } = await entryOf(backend, key);
  const owners = holders?.map((holder) => holder.owner) ?? [owner];
  for (const owner of owners) {
    if (owner === undefined || await publicIdOf(owner) !== id) continue;
    return backend.forceReleaseOwner !== undefined
      ? await backend.forceReleaseOwner({ key, owner })
      : isReleased(await backend.release({ key, owner }));
  }
  // A replica that is behind answers the inspection, but rejects this.
  await backend.inquire({ key, owner: "nobody" });
  return false;
}

/** The lock as `listLocks` shows it: on a quorum, also while its votes are split. */
async function entryOf(backend: Backend, key: string): Promise<Entry> {
  if (backend.servers === undefined || backend.inspectAll === undefined) {
    return await inspectable(backend, "free a lock").inspect(key);
  }
  const [entry] = await backend.inspectAll([key]);
  if (entry instanceof Error) throw entry;
  return entry;
}
