/** Port for ioredis-mock, which replaces ioredis in tests: Redis in memory. */

import type { RedisAdapter } from "./adapter.ts";
import { scan } from "./command.ts";
import type { MinimalClient } from "./minimal.ts";

/** The members of an `ioredis-mock` client that are used. */
export interface IoredisMockClient extends Omit<MinimalClient, "del"> {
  /** Never called. ioredis does not have it. */
  customCommand: unknown;
}

/** Members whose types differ in the package. */
interface Commands {
  scan(...args: (string | number)[]): Promise<[string, string[]]>;
  readonly options?: { keyPrefix?: string };
}

/**
 * The port of an `ioredis-mock` client. Waiters poll, as its clock may run backwards, and
 * it does not delete empty queues.
 */
export function ioredisMock(client: IoredisMockClient): RedisAdapter {
  const commands = client as unknown as Commands;
  const prefix = String(commands.options?.keyPrefix ?? "");
  return {
    unverified: { isMock: true, get: (key) => client.get(key) },
    setIfAbsent: (key, value, unit, amount) =>
      client.set(key, value, unit, amount, "NX"),
    eval: async (lua, keys, args) =>
      toReply(await client.eval(withLists(lua), keys.length, ...keys, ...args)),
    scan: (pattern) =>
      // Without the last option, TYPE.
      scan((words) => commands.scan(...words.slice(1, -2)), pattern, prefix),
  };
}

/**
 * The same script, with each returned table built in one expression. The mock can't
 * return tables that were filled one by one.
 */
function withLists(lua: string): string {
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
function toReply(value: unknown): unknown {
  if (Array.isArray(value)) return value.map(toReply);
  return value === false ? null : value;
}
