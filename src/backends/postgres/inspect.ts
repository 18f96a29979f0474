/** Builds the SQL that inspects a list of keys. */

import { MOST_SHOWN } from "../../core/backend/backend.ts";

/**
 * Returns the expression that inspects each request in the JSON list `argument`.
 *
 * The stored function doesn't count the holders. So this asks it for all of them, which it lists
 * oldest first, and then counts and shortens that list on the server.
 */
export function inspectEach(argument: string): string {
  const last = MOST_SHOWN - 1;
  return `(SELECT json_agg(CASE WHEN entry->'holders'->${last} IS NULL THEN entry
      ELSE (entry::jsonb || jsonb_build_object(
        'holderCount', json_array_length(entry->'holders'),
        'holders', jsonb_path_query_array(entry::jsonb, '$.holders[0 to ${last}]')))::json
      END ORDER BY n)::text
    FROM jsonb_array_elements(${argument}::jsonb) WITH ORDINALITY each (one, n),
      CAST(dreamer_lock.inspect(jsonb_set(one, '{all}', 'true')::text) AS json) entry)`;
}
