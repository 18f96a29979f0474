/** Lets queued callers outlast the rotation of a password, during which their logins are refused. */

import type { LocalQueue } from "./local_queues.ts";
import { HEARTBEAT_MS } from "./queue_entry.ts";

/** How long a client has to fetch its new password. After that, it may need a restart. */
const ROTATION_MS = 30_000;

/**
 * Records that the login for a request of `queue` was refused at `now`.
 *
 * @returns When to try again, or `undefined` if the waiters have to give up.
 */
export function planLoginRetryOrGiveUp(
  queue: LocalQueue,
  now: number,
): number | undefined {
  // Without an earlier reply, nothing shows that the password was ever right.
  if (queue.refusal === undefined) return undefined;
  queue.loginRefusedAt ??= now;
  if (now - queue.loginRefusedAt >= ROTATION_MS) return undefined;
  // All queues choose the same moments, so that they share one command and one login.
  return (Math.floor(now / HEARTBEAT_MS) + 1) * HEARTBEAT_MS;
}
