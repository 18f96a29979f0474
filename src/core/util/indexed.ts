/**
 * Lists whose entries store their own index, so that removing an entry needs no search.
 *
 * They replace `Set`, because V8 keeps the removed entries of a busy set alive until the next full
 * garbage collection. `high_churn_map.ts` has the measured cost.
 */

/** An entry that can be in one such list at a time. */
export interface Indexed {
  /** The entry's index in the list, or -1 if it is in no list. */
  index: number;
}

/** Appends `entry` to `list`. */
export function appendIndexed<T extends Indexed>(list: T[], entry: T): void {
  entry.index = list.length;
  list.push(entry);
}

/** Removes `entry`, and moves the last entry into its slot. Returns whether it was in the list. */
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
