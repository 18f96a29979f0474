/**
 * The adapter for any object with ioredis-style `set`, `get`, `del` and `eval` methods, such as a
 * wrapper around a client or a test double.
 */

import type { RedisAdapter } from "./adapter.ts";

/**
 * Any object with these four methods in the style of ioredis, such as a wrapper around a client.
 * Its waiters poll, it can't list locks, and it acquires several keys one after the other. For a
 * Cluster, pass the client itself rather than a wrapper.
 *
 * Before the first lock, the library checks on a temporary key that the object refuses a second
 * `SET … NX` and sets the expiry. If it doesn't, the call rejects with a `TypeError`.
 *
 * The library can't see reconnects. If the client behind the object resends a release, as ioredis
 * does, the lock is reported as lost although it was held to the end.
 */
export interface MinimalClient {
  /** Called as `set(key, value, "EX" | "PX", amount, "NX")`. Must resolve to `"OK"` or `null`. */
  set(key: string, value: string, ...args: (string | number)[]): Promise<
    unknown
  >;
  /** Resolves to the value of `key`, or to `null` if it doesn't exist. */
  get(key: string): Promise<unknown>;
  /** Deletes `key`. */
  del(key: string): Promise<unknown>;
  /** Called as `eval(lua, keyCount, ...keys, ...args)`. Must resolve to the script's reply. */
  eval(script: string, keyCount: number, ...args: string[]): Promise<unknown>;
}

/** Creates the adapter for an object that has only `set`, `get`, `del` and `eval`. */
export function createMinimalAdapter(client: MinimalClient): RedisAdapter {
  return {
    // These functions are async, because a test double may throw or return a plain value.
    setIfAbsent: async (key, value, unit, amount) =>
      await client.set(key, value, unit, amount, "NX"),
    unverified: {
      client,
      get: async (key) => await client.get(key),
      del: async (key) => await client.del(key),
    },
    eval: async (lua, keys, args) =>
      await client.eval(lua, keys.length, ...keys, ...args),
  };
}
