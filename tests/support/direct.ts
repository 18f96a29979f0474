/** A backend without a client: each command goes straight to a server. */
import { RedisBackend } from "../../src/backends/redis/backend.ts";
import type { RedisAdapter } from "../../src/backends/redis/clients/adapter.ts";
import { everything } from "../../src/connect.ts";
import type { Backend, Claim } from "../../src/core/backend/backend.ts";
import { generateOwner } from "../../src/core/common/owners.ts";
import type { RedisServer } from "./redis_server.ts";

/** All members, of which each is there. */
export type Whole = { [Name in keyof Backend]-?: NonNullable<Backend[Name]> };

/** The locks at `server`, with `changes` to the port. */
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
  backend.add(everything);
  return backend as unknown as Whole;
}

/** A claim of a new owner: of one of several holders with `permits`. */
export function claimOf(key: string, permits = 0, inbox?: string): Claim {
  const owner = generateOwner(undefined, inbox, false, permits);
  return { key, owner, ttlMs: 60_000 };
}
