/**
 * Lists whose entries know their place, so that one is removed without a search. Not
 * sets: V8 keeps what was removed from a busy set until a full garbage collection.
 */

/** An entry of at most one such list. */
export interface Indexed {
  /** Its place in the list; -1 if it is in none. */
  index: number;
}

/** Puts `entry` at the end of `list`. */
export function insert<T extends Indexed>(list: T[], entry: T): void {
  entry.index = list.length;
  list.push(entry);
}

/** Takes `entry` out of `list`, whose last one gets its place: whether it was there. */
export function remove<T extends Indexed>(list: T[], entry: T): boolean {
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
