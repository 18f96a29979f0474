/**
 * Keeps queued callers waiting while the server refuses their logins, because the password may just
 * have been rotated.
 */

import type { LocalQueue } from "./local_queues.ts";
import { HEARTBEAT_MS } from "./queue_entry.ts";

/**
 * How long we keep retrying, so that the client can fetch its new password. A client that takes
 * longer may need a restart.
 */
const ROTATION_MS = 30_000;

/**
 * Records that the login for a request of `queue` was refused at `now`.
 *
 * @returns When to try again, or `undefined` if the waiters have to give up.
 */
export function recordRefusedLoginAndPlanRetry(
  queue: LocalQueue,
  now: number,
): number | undefined {
  // Give up unless the server has already granted the lock to this queue, or told it that the lock
  // is taken. Both replies set `refusal`, and show that the password was right at the time.
  if (queue.refusal === undefined) return undefined;
  queue.loginRefusedAt ??= now;
  if (now - queue.loginRefusedAt >= ROTATION_MS) return undefined;
  // Retry at the next multiple of `HEARTBEAT_MS`, so that all queues retry together and share one
  // command and one login.
  return (Math.floor(now / HEARTBEAT_MS) + 1) * HEARTBEAT_MS;
}
