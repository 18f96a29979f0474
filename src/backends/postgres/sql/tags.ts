/**
 * Protects against poolers and caches that mix up statements, by giving each call a random tag.
 *
 * A pooler or a cache can give us the reply to another statement, even to one of another process.
 * So each statement returns its tag before its result, and we accept only a reply that starts with
 * our tag.
 *
 * A pooler can also run another client's prepared statement with our parameters, such as a release
 * instead of an extension. So a tag starts with the name of its statement, and a statement does
 * nothing if it gets a tag with another name.
 */

import { generateRandomId } from "../../../core/backend/results.ts";
import { wrongReplyError } from "../failure.ts";
import { SELECT_ON_PRIMARY } from "../text.ts";

/** Generates the tag for one call of the statement `name`. */
export function generateStatementTag(name: string): string {
  return `${name}:${generateRandomId()}`;
}

/**
 * Returns the SQL of the statement `name`, which selects its tag followed by a value.
 *
 * @param tag The SQL for the tag, which is a parameter if the statement should be reusable.
 * @param value The SQL for the value. The server evaluates it only if the tag starts with `name`.
 */
export function taggedSelectSql(
  name: string,
  tag: string,
  value: string,
): string {
  // Avoid starts_with(), which CockroachDB lacks. `checkSetup()` has to query such a server, so
  // that it can report that the server is not PostgreSQL.
  return `${SELECT_ON_PRIMARY} pg_catalog.concat(${tag}, ${value}) AS r
    WHERE strpos(${tag}, '${name}:') = 1`;
}

/**
 * Returns the value that follows `tag` in a reply, or `null` if nothing follows.
 *
 * @throws The reply doesn't start with `tag`, so it belongs to another statement.
 */
export function stripTagOrThrow(tag: string, reply: unknown): string | null {
  if (typeof reply !== "string" || !reply.startsWith(tag)) {
    throw wrongReplyError();
  }
  return reply.slice(tag.length) || null;
}
