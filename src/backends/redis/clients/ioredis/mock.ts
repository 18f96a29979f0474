/** The adapter for ioredis-mock, an in-memory Redis that replaces ioredis in tests. */

import type { RedisAdapter } from "../adapter.ts";
import { scanStringKeys } from "../command.ts";
import type { MinimalClient } from "../minimal.ts";
import type { IoredisMembers } from "./members.ts";

/** The members of an `ioredis-mock` client that the library uses. */
export interface IoredisMockClient extends Omit<MinimalClient, "del"> {
  /** Never called. It distinguishes the mock from ioredis. */
  customCommand: unknown;
}

/**
 * Creates the adapter for an `ioredis-mock` client. Waiters poll instead of using a wait queue,
 * because the mock's clock can run backwards, and the mock does not delete empty queues.
 */
export function createIoredisMockAdapter(
  client: IoredisMockClient,
): RedisAdapter {
  // The types of these members in ioredis-mock don't match ours.
  const commands = client as unknown as Pick<
    IoredisMembers,
    "scan" | "options"
  >;
  const prefix = String(commands.options?.keyPrefix ?? "");
  return {
    unverified: { isMock: true, get: (key) => client.get(key) },
    setIfAbsent: (key, value, unit, amount) =>
      client.set(key, value, unit, amount, "NX"),
    eval: async (lua, keys, args) =>
      replaceFalseWithNull(
        await client.eval(
          wrapLuaToRebuildTables(lua),
          keys.length,
          ...keys,
          ...args,
        ),
      ),
    scan: (pattern) =>
      // Leave out the command's name and its last option, TYPE.
      scanStringKeys(
        (words) => commands.scan(...words.slice(1, -2)),
        pattern,
        prefix,
      ),
  };
}

/**
 * Wraps a script so that each table in its reply is built in one expression. The mock can't return
 * a table that was filled entry by entry.
 */
function wrapLuaToRebuildTables(lua: string): string {
  return `local function script()
${lua}
end
local function list(it)
  if type(it) ~= "table" then return it end
  local items = {}
  for i = 1, #it do items[i] = list(it[i]) end
  return {table.unpack(items)}
end
return list(script())`;
}

/** Turns Lua's `false` into `null`, as Redis does in replies. */
function replaceFalseWithNull(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(replaceFalseWithNull);
  return value === false ? null : value;
}
