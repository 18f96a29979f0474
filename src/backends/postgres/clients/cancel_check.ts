/**
 * Rejects replies that postgres.js 4 may have forced by cancelling a statement.
 *
 * With `query_timeout`, the client cancels slow statements. A statement that was waiting for a
 * standby then succeeds anyway, although a failover can still undo it.
 */

import { systemClock } from "../../../core/util/clock.ts";

/** A timer may fire this much too early. */
const TIMER_TOLERANCE_MS = 5;

/** Sends raw SQL. */
export type SendSql = (sql: string, values?: unknown[]) => PromiseLike<unknown>;

/** The members of a client that cancels slow statements. */
interface CancellingClient {
  readonly options?: { readonly query_timeout?: number };
  reserve(): Promise<{ unsafe: SendSql; release(): void }>;
}

/** Returns a function that sends a statement, and rejects if a cancel may have forced the reply. */
export function createCancelAwareSender(client: { unsafe: SendSql }): SendSql {
  const cancelling = client as unknown as CancellingClient;
  const timeoutSeconds = cancelling.options?.query_timeout ?? 0;
  if (!(timeoutSeconds > 0)) return (sql, values) => client.unsafe(sql, values);
  return async (sql, values) => {
    // In a pipeline, the cancel for an earlier statement could hit this one.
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
