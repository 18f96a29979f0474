/** Adds a prefix to the strings in a script's reply, so that no client parses them as JSON. */

import { UnexpectedReply } from "../../commands/script.ts";

/**
 * Defines the Lua function `mark`, which puts `=` before every owner in a list. The owners are
 * `step` entries apart. A custom owner, or an owner from another library, may be valid JSON, and
 * Upstash's client would parse it if it had no prefix.
 */
export const ADD_TEXT_PREFIX = `local function mark(list, step)
  for i = 1, #list, step do list[i] = "=" .. list[i] end
  return list
end
`;

/** Removes `prefix` from the start of a reply, and throws if the reply doesn't start with it. */
export function stripPrefixOrThrow(prefix: string, reply: unknown): string {
  const text = String(reply);
  if (!text.startsWith(prefix)) throw new UnexpectedReply();
  return text.slice(prefix.length);
}
