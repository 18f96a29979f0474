/** Keeps state beside objects that have no member for it, such as clients. */

/** A function that calls `make` once for each object, and returns that result from then on. */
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
