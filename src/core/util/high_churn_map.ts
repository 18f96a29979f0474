/**
 * A map for entries that are added and deleted with every lock. It lets V8 free them sooner.
 *
 * As entries come and go, V8 replaces the hash table of a `Map`, and each old table points to its
 * successor. Once one old table has reached the garbage collector's old generation, all later
 * tables and their deleted entries stay alive until a full collection. So we copy the entries to a
 * new `Map` from time to time, which breaks that chain.
 *
 * With a plain `Map` here and a `Set` in place of `indexed.ts`, a lock took 60 µs of CPU time
 * instead of 52 on Node 26, and 54 instead of 46 on Bun. These are medians of four or five runs
 * with 64 callers and ioredis, on a busy machine.
 */

/** The minimum number of deletions before the entries are copied to a new `Map` again. */
const MIN_DELETIONS = 256;

/**
 * A map that lets V8 free deleted entries sooner than a `Map` does: see the top of this file. It
 * has only the methods that the library needs.
 */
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
