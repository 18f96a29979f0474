/** Finds the entries of a list by a name that they have, without a search if the list is long. */

/** Up to this length, a search costs less than keeping a map. */
const SHORT = 64;

/** For one list, whose owner reports each change. There is no map before it is needed. */
export class Lookup<T, Name = string> {
  readonly #list: readonly T[];
  readonly #nameOf: (entry: T) => Name;
  #byName: Map<Name, Set<T>> | undefined;

  constructor(list: readonly T[], nameOf: (entry: T) => Name) {
    this.#list = list;
    this.#nameOf = nameOf;
  }

  /** One of the entries called `name` that `isWanted`. */
  find(
    name: Name,
    isWanted: (entry: T) => boolean = () => true,
  ): T | undefined {
    if (this.#byName === undefined) {
      if (this.#list.length <= SHORT) {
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
  }

  /** `entry` was put into the list. */
  add(entry: T): void {
    if (this.#byName === undefined) return;
    const name = this.#nameOf(entry);
    this.#byName.set(name, (this.#byName.get(name) ?? new Set<T>()).add(entry));
  }

  /** `entry` was taken out of the list. */
  remove(entry: T): void {
    if (this.#list.length < SHORT / 2) this.#byName = undefined;
    if (this.#byName === undefined) return;
    const name = this.#nameOf(entry);
    const entries = this.#byName.get(name)!;
    entries.delete(entry);
    if (entries.size === 0) this.#byName.delete(name);
  }
}
