/**
 * Sends a statement through postgres.js 4 in one round trip instead of two.
 *
 * Before the client sends the parameters of an unprepared statement, it asks the server for their
 * types. We avoid that round trip by declaring them as `text`. The alternatives are worse:
 * preparing the statement would fail behind some poolers, and putting the values into the SQL would
 * show them in the server's log.
 *
 * postgres.js 3 always asks for the types. We could prevent that only through its internals, which
 * we can't reach if the application has wrapped its method `unsafe()`.
 */

import type { SendSql } from "./cancel_check.ts";

/** The members of postgres.js. `Bun.sql` and some wrappers lack them. */
interface PostgresJs {
  readonly options?: object;
  typed?(value: unknown, oid: number): unknown;
}

/** The OID of the type `text`. */
const TEXT_OID = 25;

/** Wraps `sendSql` so that it declares all parameters as `text`, if `client` is postgres.js 4. */
export function withTextParameterTypes(
  client: object,
  sendSql: SendSql,
): SendSql {
  const sql = client as PostgresJs;
  // Recognize postgres.js 4 by an option that it introduced.
  if (!("queue_timeout" in Object(sql.options))) return sendSql;
  return (text, values) =>
    sendSql(
      text,
      values?.map((value) => sql.typed?.(value, TEXT_OID) ?? value),
    );
}
