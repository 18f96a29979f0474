/** Finds the entries of a list by name, using an index if the list is long. */

/** Up to this length of the list, a linear search costs less than maintaining a map. */
const MAX_LINEAR_SEARCH_LENGTH = 64;

/**
 * Finds the entries of one list by name. The code that changes the list must also call `add()` and
 * `remove()`. The map of names is built only when a long list is first searched.
 */
export class Lookup<T, Name = string> {
  readonly #list: readonly T[];
  readonly #nameOf: (entry: T) => Name;
  #byName: Map<Name, Set<T>> | undefined;

  constructor(list: readonly T[], nameOf: (entry: T) => Name) {
    this.#list = list;
    this.#nameOf = nameOf;
  }

  /** Returns an entry that has this `name` and satisfies `isWanted`, if there is one. */
  find(
    name: Name,
    isWanted: (entry: T) => boolean = () => true,
  ): T | undefined {
    if (this.#byName === undefined) {
      if (this.#list.length <= MAX_LINEAR_SEARCH_LENGTH) {
        return this.#list.find((it) =>
          this.#nameOf(it) === name && isWanted(it)
        );
      }
      this.#byName = new Map();
      for (const entry of this.#list) this.add(entry);
    }
    for (const entry of this.#byName.get(name) ?? []) {
      if (isWanted(entry)) return entry;
    }
    return undefined;
  }

  /** Records that `entry` was added to the list. */
  add(entry: T): void {
    if (this.#byName === undefined) return;
    const name = this.#nameOf(entry);
    this.#byName.set(name, (this.#byName.get(name) ?? new Set<T>()).add(entry));
  }

  /** Records that `entry` was removed from the list. */
  remove(entry: T): void {
    if (this.#list.length < MAX_LINEAR_SEARCH_LENGTH / 2) {
      this.#byName = undefined;
    }
    if (this.#byName === undefined) return;
    const name = this.#nameOf(entry);
    const entries = this.#byName.get(name)!;
    entries.delete(entry);
    if (entries.size === 0) this.#byName.delete(name);
  }
}
