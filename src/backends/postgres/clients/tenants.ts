/**
 * Warns of a proxy that picks a pool for each tenant. One statement can serve several callers, and
 * goes to the database of only one of them. So a key can be locked in two databases.
 */

import { perObject } from "../../../core/util/per_object.ts";
import { warnOnce } from "../../../core/util/warn.ts";

/** Where a connection of `pg` leads. */
export interface Destination {
  readonly host?: string;
  readonly port?: number;
  readonly database?: string;
}

/** The databases that a pool has used. */
interface History {
  readonly used: Set<string>;
  latest?: string;
  hasWarned?: true;
}

const historyOf = perObject((): History => ({ used: new Set() }));

/**
 * Warns if `pool` returns to a database that it had left. A pool that only moves on is harmless, for
 * example from one test's database to the next.
 */
export function warnIfAlternating(pool: object, connection: Destination): void {
  const history = historyOf(pool);
  if (history.hasWarned) return;
  const { host, port, database } = connection;
  const current = `${host}:${port}/${database}`;
  if (current === history.latest) return;
  history.latest = current;
  if (!history.used.has(current)) return void history.used.add(current);
  history.hasWarned = true;
  history.used.clear();
  warnOnce(
    "several databases",
    "the pool for locks alternates between addresses. If they are different databases, two callers " +
      "can hold the same lock, so pass a real pool instead of a proxy that picks a tenant's pool.",
  );
}
