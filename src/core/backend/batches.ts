/** Decides which locks can share a command. */

import type { Backend } from "./backend.ts";

/** The most locks in one command. There is a limit because a script blocks the server. */
const MAX_BATCH_SIZE = 250;

/**
 * Splits `items` into batches, each for one call of `backend`. A call gets a single reply, so a
 * batch only has keys from one shard. Otherwise a shard that hangs would delay the others.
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
