/** Finds locks by their keys, or those that somebody waits for. */

import { glob } from "./backends/shared/glob.ts";
import { inspection } from "./backends/redis/features/inspect.ts";
import { ONE_SERVER, requireMember } from "./core/backend/capability.ts";
import { connect, type LockTarget } from "./connect.ts";
import { pagesOf } from "./core/backend/scan.ts";
import { withReplyLimit } from "./core/backend/timeout.ts";
import {
  checkBoolean,
  checkOptions,
  checkString,
  outOfRange,
} from "./core/common/checks.ts";
import { inspectable, inspectAll, type LockInfo } from "./inspect.ts";

/** Which targets can list their keys, for messages. */
const CAN_SCAN = "a client that can SCAN";

/** Options of {@linkcode listLocks}. */
export interface ListLocksOptions {
  /**
   * Lists only locks that somebody waits for, those of one second or less aside. They are
   * found at once, however many keys the server has. Waiters of version 0.1, and those of a
   * quorum, are not found. Default: `false`.
   */
  waiting?: boolean | undefined;
  /**
   * Whether to list strings of other programs, too, as they may be locks. Without them, a
   * server that has many of them is searched much faster. Default: `true`.
   */
  foreign?: boolean | undefined;
}

/**
 * Finds all locks whose key matches `pattern`, by `SCAN` on every master. It does not
 * block the server, but takes time if there are many keys of any kind.
 *
 * Every matching key with a string value counts as a lock, except the keys that belong to
 * a lock, such as `{…}:fence`. A lock that is acquired or released meanwhile may be
 * missing. So may one of a quorum that too few of the servers know that answer. None comes
 * twice.
 *
 * @param on Where the locks live; see {@linkcode acquireLock}.
 * @param pattern A glob pattern as in Redis: `*`, `?`, `[a-z]`. A backslash escapes a
 * special character.
 * @param options Which locks to list: only those that somebody waits for, or also those
 * of other programs.
 * @throws {LockBackendError} The server failed, or did not answer in time.
 * @throws {TypeError | RangeError} An argument is bad, or the client can't SCAN;
 * nothing was sent.
 *
 * @example
 * ```ts
 * import { acquireLock, listLocks } from "@dreamer/utils/lock";
 * import { memory } from "@dreamer/utils/lock/memory";
 *
 * const here = memory();
 * await using _ = await acquireLock(here, "lock:report:7");
 * for await (const { key, remainingMs } of listLocks(here, "lock:*")) {
 *   console.log(key, remainingMs);
 * }
 * ```
 */
export async function* listLocks(
  on: LockTarget,
  pattern: string,
  options: ListLocksOptions = {},
): AsyncGenerator<LockInfo, void, void> {
  const action = "list locks";
  checkOptions(action, options, new Set(["waiting", "foreign"]));
  const { waiting = false, foreign = true } = options;
  checkBoolean(action, "waiting", waiting);
  checkBoolean(action, "foreign", foreign);
  checkString(action, "pattern", pattern);
  if (pattern === "") outOfRange(action, "pattern must not be empty", pattern);
  const found = connect(on, "on", inspection);
  const isWanted = ({ isForeign }: LockInfo) => foreign || !isForeign;
  if (waiting) {
    const listWaiting = `${action} with waiters`;
    const backend = requireMember(found, "queued", listWaiting, ONE_SERVER);
    const matching = glob(pattern);
    const listing = backend.queued();
    const all = await withReplyLimit(backend, "list", pattern, listing);
    const keys = all.filter((key) => matching.test(key));
    const infos = await inspectAll(inspectable(backend, action), keys);
    return yield* infos.filter((info) => info.waiting && isWanted(info));
  }
  const backend = requireMember(found, "scan", action, CAN_SCAN);
  const inspected = inspectable(found, action);
  const seen = new Set<string>();
  for await (const page of pagesOf(backend, pattern, foreign)) {
    const keys = page.filter((key) => !seen.has(key) && seen.add(key));
    for (let i = 0; i < keys.length; i += AT_ONCE) {
      const some = keys.slice(i, i + AT_ONCE);
      const infos = await inspectAll(inspected, some);
      yield* infos.filter((info) => info.held && isWanted(info));
    }
  }
}

/** How many locks to inspect by one command, so that it does not delay others. */
const AT_ONCE = 100;
