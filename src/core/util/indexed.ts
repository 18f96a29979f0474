/**
 * Lists whose entries store their own index, so that removing an entry needs no search.
 *
 * We use such lists instead of a `Set` where entries come and go with every lock, because V8 keeps
 * the removed entries of such a set alive until the next full garbage collection.
 * `high_churn_map.ts` has the measured cost.
 */

/** A list entry that stores its own index. It can be in only one list at a time. */
export interface Indexed {
  /** The entry's index in the list, or -1 if it is in no list. */
  index: number;
}

/** Appends `entry` to `list`. */
export function appendIndexed<T extends Indexed>(list: T[], entry: T): void {
  entry.index = list.length;
  list.push(entry);
}

/**
 * Removes `entry` from `list`, and fills the gap with the last entry, which changes the order.
 * Returns `false` if `entry` was in no list.
 */
export function tryRemoveIndexed<T extends Indexed>(
  list: T[],
  entry: T,
): boolean {
  const { index } = entry;
  if (index < 0) return false;
  entry.index = -1;
  const last = list.pop()!;
  if (last !== entry) {
    list[index] = last;
    last.index = index;
  }
  return true;
}
