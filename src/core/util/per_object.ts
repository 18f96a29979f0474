/** Attaches state to objects that have no member for it, such as clients. */

/** Returns a function that calls `make` once for each object, and caches the result. */
export function perObject<Key extends object, Value>(
  make: (key: Key) => Value,
): (key: Key) => Value {
  const all = new WeakMap<Key, Value>();
  return (key) => {
    let value = all.get(key);
    if (value === undefined && !all.has(key)) all.set(key, value = make(key));
    return value!;
  };
}
