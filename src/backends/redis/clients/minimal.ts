/**
 * Port for any object with `set`, `get`, `del` and `eval` in the style of ioredis, such
 * as a wrapper of a client, or a test double.
 */

import type { RedisAdapter } from "./adapter.ts";

/** The members that every client needs. */
export interface MinimalClient {
  /** Called as `set(key, value, "EX" | "PX", amount, "NX")`: `"OK"` or `null`. */
  set(key: string, value: string, ...args: (string | number)[]): Promise<
    unknown
  >;
  /** The value of `key`, or `null`. */
  get(key: string): Promise<unknown>;
  /** Deletes `key`. */
  del(key: string): Promise<unknown>;
  /** Called as `eval(lua, keyCount, ...keys, ...args)`. */
  eval(script: string, keyCount: number, ...args: string[]): Promise<unknown>;
}

/** The port of an object with only these members. */
export function minimal(client: MinimalClient): RedisAdapter {
  return {
    // Async, as a test double may throw instead of rejecting, or return without a
    // promise.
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
