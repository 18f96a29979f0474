/** Releases locks that have no waiters, or that can't be passed to the next waiter. */

import type { Claim, Hold, Verdict } from "../../../core/backend/backend.ts";
import type { LockBackendError } from "../../../core/common/errors.ts";
import { permitsOf } from "../../../core/common/owners.ts";
import { mayBeTestDouble, type RedisAdapter } from "../clients/adapter.ts";
import {
  failing,
  failure,
  isMoving,
  stoppedHalfway,
} from "../commands/failure.ts";
import { derivedKey } from "../commands/keys.ts";
import { retryBriefly } from "../commands/retries.ts";
import {
  define,
  meaningOf,
  run,
  runThen,
  type Script,
  toVerdict,
  VERDICTS,
} from "../commands/script.ts";
import { PRIMARY_ONLY } from "./primary.ts";

/** Exits the script unless `owner` still holds the lock. */
const IF_OURS = `local holder = redis.call("GET", lock)
if holder ~= owner then
${PRIMARY_ONLY}return holder and -1 or 0
end
`;

const FREED = { ...VERDICTS, 2: "wanted" } as const;

/** Decodes the reply to a release. `wanted` means that the lock has waiters, and is still held. */
export const toFreed = (reply: unknown) => meaningOf(reply, FREED);

const RELEASE_LUA = `${IF_OURS}if redis.pcall("EXISTS", queue) == 1 then
  return 2
end
return redis.call("DEL", lock)`;

/**
 * Deletes the lock if `owner` still holds it and it has no waiters. This has to be one script.
 * Otherwise the lock could expire between GET and DEL, and DEL would release the next holder's
 * lock.
 */
export const RELEASE = define({
  keys: ["lock", "queue"],
  args: ["owner"],
  lua: RELEASE_LUA,
  decode: toFreed,
});

/** Releases the lock using only its own key, without checking for waiters. */
export const RELEASE_ALONE = define({
  keys: ["lock"],
  args: ["owner"],
  lua: `${IF_OURS}return redis.call("DEL", lock)`,
  decode: toVerdict,
});

/**
 * `RELEASE` for a client that may be a test double. A double expects the lock as the only key, so
 * the queue is passed as an argument. A wrapped client may add a prefix to keys but not to
 * arguments. The script finds that prefix by comparing the key with its name in the arguments, and
 * adds it to the queue's name.
 */
const RELEASE_PLAIN = define({
  keys: ["lock"],
  args: ["owner", "queue", "key"],
  lua: `queue = string.sub(lock, 1, #lock - #key) .. queue
${RELEASE_LUA}`,
  decode: (reply) => toFreed(reply ?? 0),
});

/**
 * Finishes a release. Takes the server's verdict, and returns the verdict to report to the caller.
 */
export type EndRelease = (verdict: Verdict) => Verdict;

/**
 * Releases the lock, or calls `toNext` if it has waiters. It uses only one promise, because every
 * lock goes through here and more promises would lower the throughput.
 *
 * @param end Called with the verdict, unless `toNext` is called.
 * @throws {LockBackendError} As a rejection, if the server failed.
 */
export function release(
  redis: RedisAdapter,
  hold: Hold,
  end: EndRelease,
  toNext: () => Promise<Verdict>,
): Promise<Verdict> {
  const [byHash, keys, args] = releaseCommand(redis, hold);
  const script = inOrderFor(hold, byHash);
  const onReply = (verdict: Verdict | "wanted") =>
    verdict === "wanted" ? toNext() : end(verdict);
  // Use as many promises as an attempt to acquire does, so that events keep their order.
  return runThen(redis, script, keys, args, onReply, (cause) => {
    const again = (fail: (cause: unknown) => never) =>
      run(redis, script, keys, args).catch(fail);
    return retryRelease(redis, hold, cause, again, (verdict) => verdict)
      .then(onReply);
  });
}

/**
 * Makes the release of a custom owner send its `script` in full. The owner's next attempt would
 * otherwise overtake the retry after NOSCRIPT, find its own owner, and then lose the lock.
 */
export function inOrderFor<S extends Script<unknown>>(
  { isChosen }: Hold & Pick<Claim, "isChosen">,
  script: S,
): S {
  return isChosen ? { ...script, isSentInFull: true } : script;
}

/** Returns the script, keys and arguments that release `hold` unless it has waiters. */
export function releaseCommand(
  redis: RedisAdapter,
  { key, owner }: Hold,
): [script: Script<Verdict | "wanted">, keys: string[], args: string[]] {
  const queue = derivedKey(redis, key, "line");
  return mayBeTestDouble(redis)
    ? [RELEASE_PLAIN, [key], [owner, queue, key]]
    : [RELEASE, [key, queue], [owner]];
}

/**
 * Recovers from a release that failed with `cause`. It retries the release while the server is not
 * ready, and finally tries it with only the lock's key.
 *
 * @param attempt Repeats the release, and passes any error to `fail`.
 * @param releasedAlone Converts the verdict of that final try to the result.
 */
export function retryRelease<T>(
  redis: RedisAdapter,
  hold: Hold,
  cause: unknown,
  attempt: (fail: (cause: unknown) => never) => Promise<T>,
  releasedAlone: (verdict: Verdict) => T,
): Promise<T> {
  const again = () => attempt(failing("release", hold.key, redis));
  return retryBriefly(failure("release", hold.key, cause, redis), again)
    .catch((error) => releaseAlone(redis, hold, error).then(releasedAlone));
}

/**
 * Releases the lock using only its own key. Waiters are not notified, and find out when they next
 * poll. This is for users without access to the derived keys, for a key prefix that puts those keys
 * on another shard, and for a moving Cluster slot, which refuses scripts with several keys.
 *
 * @throws {LockBackendError} `error` itself, if it has another cause, or if the owner may be one of
 * several holders, which are stored in another key.
 */
async function releaseAlone(
  redis: RedisAdapter,
  { key, owner }: Hold,
  error: LockBackendError,
): Promise<Verdict> {
  const isAboutQueue = ["NOPERM", "CROSSSLOT", "ERR"].includes(error.reply!);
  if (!isMoving(error) && !isAboutQueue) throw error;
  const release = () =>
    run(redis, RELEASE_ALONE, [key], [owner])
      .catch(failing("release", key, redis));
  // Some clients need several attempts while the slot is being moved.
  const verdict = await release().catch((it) => retryBriefly(it, release));
  if (verdict === "done") return verdict;
  if (permitsOf(owner) > 0) throw error;
  // The script that stopped halfway may already have deleted the key or passed the lock on.
  return stoppedHalfway(error) ? "unclear" : verdict;
}
