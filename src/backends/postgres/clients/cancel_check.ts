/**
 * Rejects a reply from postgres.js 4 if the client may have cancelled its statement.
 *
 * With `query_timeout`, the client cancels slow statements. If a commit is waiting for a standby at
 * that moment, the server stops waiting and reports success, although a failover can still undo the
 * commit.
 */

import { systemClock } from "../../../core/util/clock.ts";

/** How much too early the client's timer for `query_timeout` may fire. */
const TIMER_TOLERANCE_MS = 5;

/** Sends raw SQL. */
export type SendSql = (sql: string, values?: unknown[]) => PromiseLike<unknown>;

/** The members of a client that cancels slow statements. */
interface CancellingClient {
  readonly options?: { readonly query_timeout?: number };
  reserve(): Promise<{ unsafe: SendSql; release(): void }>;
}

/**
 * Returns a function that sends a statement. If the client has the option `query_timeout`, and the
 * reply takes about that long or longer, the function rejects even if the server reports success.
 * The client may have cancelled the statement while its commit was waiting for a standby.
 */
export function createLateReplyRejectingSender(
  client: { unsafe: SendSql },
): SendSql {
  const cancelling = client as unknown as CancellingClient;
  const timeoutSeconds = cancelling.options?.query_timeout ?? 0;
  if (!(timeoutSeconds > 0)) return (sql, values) => client.unsafe(sql, values);
  return async (sql, values) => {
    // Reserve a connection. If statements shared one in a pipeline, the cancel for an earlier
    // statement could hit this one.
    const connection = await cancelling.reserve();
    try {
      const sentAt = systemClock.now();
      const reply = await connection.unsafe(sql, values);
      if (
        systemClock.now() - sentAt < timeoutSeconds * 1_000 - TIMER_TOLERANCE_MS
      ) {
        return reply;
      }
      const error = new Error("The reply arrived after query_timeout");
      throw Object.assign(error, { code: "QUERY_TIMEOUT" });
    } finally {
      connection.release();
    }
  };
}
