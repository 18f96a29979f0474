/** Decides which locks can share a command. */

import type { Backend } from "./backend.ts";

/**
 * The most locks in one command. There is a limit because a Redis script blocks the server while it
 * runs.
 */
const MAX_BATCH_SIZE = 250;

/**
 * Splits `items` into batches, each for one call of a backend method. All keys of a batch are on
 * the same shard. A call returns all its results together, so an unresponsive shard would otherwise
 * delay the results from the other shards.
 */
export function splitIntoBatches<T>(
  backend: Backend,
  items: readonly T[],
  keyOf: (item: T) => string,
): (readonly T[])[] {
  if (items.length === 1) return [items];
  const batches: T[][] = [];
  const lastBatchByShard = new Map<string | undefined, T[]>();
  for (const item of items) {
    const shard = backend.shardOf?.(keyOf(item));
    const batch = lastBatchByShard.get(shard);
    if (batch !== undefined && batch.length < MAX_BATCH_SIZE) batch.push(item);
    else {
      const newBatch = [item];
      batches.push(newBatch);
      lastBatchByShard.set(shard, newBatch);
    }
  }
  return batches;
}
