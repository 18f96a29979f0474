/** Defines what the backend needs from a PostgreSQL client. */

import type { Listener } from "../../shared/connections.ts";

/** A PostgreSQL client. */
export interface PostgresAdapter {
  /** Sends a statement with one text parameter, and returns its one text value. */
  call(sql: string, argument: string): Promise<string | null>;
  /**
   * Sends several statements without parameters, and returns the one text value of the
   * last one.
   */
  run(sql: string): Promise<string | null | undefined>;
  /** How many statements the client can run concurrently. Without it, no calls are combined. */
  readonly poolSize?: number | undefined;
  /** Listens on a channel by a connection of its own. Absent if the client can't. */
  listen?(channel: string, listener: Listener): () => void;
  /**
   * Whether others can't see that it listens. For that, the session that listens has to
   * hold an advisory lock.
   */
  readonly isUnseen?: boolean | undefined;
  /** Whether its clock is too coarse for a statement to tell that it is in a transaction. */
  readonly hasCoarseClock?: boolean | undefined;
  /** Whether the server had let in the connection that failed with `error`, if that is known. */
  isAfterLogin?(error: unknown): boolean;
  /** Whether the client was closed. */
  isClosed?(): boolean;
  /** The message for a call that has timed out, if the pool may be the cause. */
  describeTimeout?(when: string): string | undefined;
}

/** The message for a call that got no connection in time. */
export function noFreeConnection(when: string): string {
  return `the pool had no free connection ${when}: raise its max, or give ` +
    "locks a pool of their own";
}

/** Returns the `max` option of a pool. All supported pools default to 10 connections. */
export function poolSizeOf(pool: object): number {
  return Number((pool as { options?: { max?: unknown } }).options?.max) || 10;
}

/** One row of an answer. */
type Row = Readonly<Record<string, string | null>>;

/** The answer to one statement: an object with the rows, or the rows. */
type Result = { readonly rows: readonly Row[] } | readonly Row[];

/** The one value in the answer to a statement. Not by its name: some clients change that. */
export function valueOf(result: unknown): string | null {
  const answer = result as Result;
  const [row = {}] = "rows" in answer ? answer.rows : answer;
  return Object.values(row)[0] ?? null;
}

/** The same of the last of several statements. */
export function lastOf(results: unknown): string | null {
  // Clients give a list of results, or the result itself if there was one statement.
  const last = Array.isArray(results) ? results.at(-1) : undefined;
  const isList = Array.isArray(last) || last?.rows !== undefined;
  return valueOf(isList ? last : results);
}

/** For rejections that nobody waits for. */
export function ignore(): void {}
