/** Keeps state beside objects that have no member for it, such as clients. */

/** A function that calls `make` once for each object, and returns that result from then on. */
export function perObject<Key extends object, Value>(
  make: (key: Key) => Value,
): (key: Key) => Value {
  const all = new WeakMap<Key, Value>();
  return (key) => {
    if (!all.has(key)) all.set(key, make(key));
    return all.get(key)!;
  };
}
