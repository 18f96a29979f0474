/** Reads the catalogs and settings of PostgreSQL, without changing the session. */

import type { PostgresAdapter } from "../../backends/postgres/clients/adapter.ts";
import {
  canRetryImmediately,
  isWrongIsolation,
  toBackendError,
} from "../../backends/postgres/failure.ts";
import {
  generateStatementTag,
  stripTagOrThrow,
  taggedSelectSql,
} from "../../backends/postgres/sql/tags.ts";
import { toSqlLiteral } from "../../backends/postgres/text.ts";
import type { LockBackendError } from "../../core/common/errors.ts";
import { tagError } from "../../core/common/retries.ts";
import { sendWithRetriesOrThrow } from "./connection.ts";
import { type CheckOutcome, unknown } from "./finding.ts";

/**
 * Selects an SQL expression, and returns its value. Returns `undefined` if the value is NULL, or if
 * the server replies with an error, for example because the role lacks a permission.
 */
export type TrySelect = <T>(expression: string) => Promise<T | undefined>;

/**
 * Sends `SELECT 1` to prove that the login works, and returns the function with which the checks
 * query the server. That function can then treat an error from the server as a failure of one
 * query. Each statement has its own time limit, because each may have to wait for a busy pool.
 *
 * @throws {LockBackendError} The connection has failed. The returned function throws this too if
 * the connection fails later.
 */
export async function pingAndCreateQueryFunction(
  adapter: PostgresAdapter,
): Promise<TrySelect> {
  let setIsolation = "";
  const toError = (cause: unknown) => {
    const error = toBackendError(
      "check",
      "",
      cause,
      adapter.isClosed?.() ?? false,
    );
    return canRetryImmediately(cause)
      ? tagError(error, { kind: "retryable" })
      : error;
  };
  const sendTaggedSelect = async (value: string) => {
    const tag = generateStatementTag("check");
    const sql = setIsolation +
      taggedSelectSql("check", toSqlLiteral(tag), value);
    return stripTagOrThrow(tag, await adapter.run(sql));
  };
  const selectWithRetries = async (expression: string) => {
    const value = `to_json((${expression}))::text`;
    const json = await sendWithRetriesOrThrow(
      adapter,
      () => sendTaggedSelect(value),
      toError,
    );
    return JSON.parse(json ?? "null") ?? undefined;
  };
  const ignoreErrorReply = (error: LockBackendError) => {
    if (error.reply === undefined) throw error;
  };
  try {
    await selectWithRetries("1");
  } catch (error) {
    if (!isWrongIsolation(Object(error).cause)) throw error;
    // A standby refuses serializable transactions, so set another level for each statement.
    setIsolation = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; ";
    await selectWithRetries("1");
  }
  return (expression) => selectWithRetries(expression).catch(ignoreErrorReply);
}

/** The outcome of a check that could not read `source`. */
export function unknownBecauseUnreadable(source: string): CheckOutcome {
  return unknown(
    `The server did not let this role read ${source}.`,
    `Grant the role access to ${source}, or run the check as a role that has it.`,
  );
}
