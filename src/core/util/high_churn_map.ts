/**
 * A map for entries that come and go with every lock.
 *
 * In V8, each table that a `Map` has replaced points to the next one. Once one of them is in the
 * old generation, all later tables and their deleted entries stay alive until a full garbage
 * collection. Copying the entries to a new `Map` now and then breaks that chain.
 *
 * With a plain `Map` here and a `Set` in place of `indexed.ts`, a lock took 60 µs of CPU time instead
 * of 52 on Node 26, and 54 instead of 46 on Bun. These are medians of four or five runs with 64
 * callers and ioredis, on a busy machine.
 */

/** How many entries are deleted, at least, between two copies. */
const MIN_DELETIONS = 256;

/** The members of `Map` that the library needs. */
export class HighChurnMap<Key, Value> {
  #map = new Map<Key, Value>();
  #deletions = 0;

  get(key: Key): Value | undefined {
    return this.#map.get(key);
  }

  set(key: Key, value: Value): void {
    this.#map.set(key, value);
  }

  delete(key: Key): void {
    this.#map.delete(key);
    if (++this.#deletions < MIN_DELETIONS + this.#map.size) return;
    this.#map = new Map(this.#map);
    this.#deletions = 0;
  }
}
