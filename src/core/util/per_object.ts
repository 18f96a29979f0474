/** Attaches state to objects that have no field for that state, such as clients. */

/** Returns a function that calls `createValue` once for each object, and caches the result. */
export function memoizePerObject<Key extends object, Value>(
  createValue: (key: Key) => Value,
): (key: Key) => Value {
  const cache = new WeakMap<Key, Value>();
  return (key) => {
    let value = cache.get(key);
    if (value === undefined && !cache.has(key)) {
      cache.set(key, value = createValue(key));
    }
    return value!;
  };
}
