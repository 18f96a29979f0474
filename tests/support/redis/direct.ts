/** Creates a backend that sends its commands straight to a server, without a client library. */
import { RedisBackend } from "../../../src/backends/redis/backend.ts";
import type { RedisAdapter } from "../../../src/backends/redis/clients/adapter.ts";
import { allFeatures } from "../../../src/api/connect.ts";
import type { Backend, Claim } from "../../../src/core/backend/backend.ts";
import { generateOwner } from "../../../src/core/common/owners.ts";
import type { RedisServer } from "./server.ts";

/** A backend in which every optional member is present. */
export type Whole = { [Name in keyof Backend]-?: NonNullable<Backend[Name]> };

/** Returns a backend for `server`. `changes` overrides members of its adapter. */
export function direct(
  server: RedisServer,
  changes: Partial<RedisAdapter> = {},
): Whole {
  const backend = new RedisBackend({
    setIfAbsent: (key, value, unit, amount) =>
      server.command("SET", key, value, unit, amount, "NX"),
    eval: (lua, keys, args) =>
      server.command("EVAL", lua, keys.length, ...keys, ...args),
    ...changes,
  });
  backend.addFeature(allFeatures);
  return backend as unknown as Whole;
}

/** Returns a claim with a new owner. With `permits`, that owner can share the lock. */
export function claimOf(key: string, permits = 0, inbox?: string): Claim {
  const owner = generateOwner(undefined, inbox, false, permits);
  return { key, owner, ttlMs: 60_000 };
}
