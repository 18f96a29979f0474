/** Decides which locks are asked for together. */

import type { Backend } from "./backend.ts";

/** How many go into one command, as a script blocks the server. */
const MOST_AT_ONCE = 250;

/**
 * Splits `items` into batches, each for one call of `backend`. A call is answered as a whole,
 * so a batch has keys of one shard only: one that hangs must not hold up the others.
 */
export function batchesOf<T>(
  backend: Backend,
  items: readonly T[],
  keyOf: (item: T) => string,
): (readonly T[])[] {
  if (items.length === 1) return [items];
  const batches: T[][] = [];
  const open = new Map<string | undefined, T[]>();
  for (const item of items) {
    const shard = backend.shardOf?.(keyOf(item));
    const batch = open.get(shard);
    if (batch !== undefined && batch.length < MOST_AT_ONCE) batch.push(item);
    else {
      const next = [item];
      batches.push(next);
      open.set(shard, next);
    }
  }
  return batches;
}
