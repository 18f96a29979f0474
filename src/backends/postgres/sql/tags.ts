/**
 * Ties each statement to its parameters and to its reply, with a random tag.
 *
 * A pooler or a cache can deliver the reply to another statement, even to one of another process.
 * So a statement repeats its tag, and we believe only a reply that starts with it.
 *
 * A pooler can also run another client's prepared statement with our parameters, such as a release
 * instead of an extension. So a tag starts with the name of its statement, and a statement does
 * nothing with a tag for another name.
 */

import { generateResultId } from "../../../core/backend/results.ts";
import { wrongReplyError } from "../failure.ts";
import { SELECT_ON_PRIMARY } from "../text.ts";

/** Generates the tag for one call of the statement `name`. */
export function generateTag(name: string): string {
  return `${name}:${generateResultId()}`;
}

/**
 * Builds the statement `name`, which selects its tag followed by a value.
 *
 * @param tag The SQL for the tag, which is a parameter if the statement should be reusable.
 * @param value The SQL for the value. The server doesn't evaluate it if the tag doesn't fit.
 */
export function taggedSelectSql(
  name: string,
  tag: string,
  value: string,
): string {
  // `checkSetup()` has to recognize CockroachDB, which lacks starts_with().
  return `${SELECT_ON_PRIMARY} pg_catalog.concat(${tag}, ${value}) AS r
    WHERE strpos(${tag}, '${name}:') = 1`;
}

/**
 * Returns the value in a reply.
 *
 * @throws The reply doesn't start with `tag`.
 */
export function stripTagOrThrow(tag: string, reply: unknown): string | null {
  if (typeof reply !== "string" || !reply.startsWith(tag)) {
    throw wrongReplyError();
  }
  return reply.slice(tag.length) || null;
}
