/**
 * Port for a function that sends any command, given as a list of strings. Also used for
 * clients that have such a method.
 */

import { isWrongType, wrongType } from "../../../core/common/checks.ts";
import type { RedisAdapter } from "./adapter.ts";
import { inText } from "./text.ts";

/**
 * Sends one command, such as `["SET", "k", "v", "PX", "500"]`, and resolves to the
 * server's reply: a string, an integer, `null`, or an array of these. For an error reply,
 * it rejects with an `Error` whose message is that of the server, beginning with its code
 * (`NOSCRIPT No matching script.`).
 *
 * @param args The command and its arguments.
 *
 * @example A client that is not known here
 * ```ts
 * import { type CommandFunction, withLock } from "@dreamer/utils/lock";
 * import { createClient } from "redis";
 *
 * const client = createClient({ url: process.env.REDIS_URL! });
 * await client.connect();
 * const send: CommandFunction = (args) => client.sendCommand(args);
 * await withLock(send, "lock:doc:function", (lock) => lock.assertHeld());
 * client.destroy();
 * ```
 */
export type CommandFunction = (args: string[]) => Promise<unknown>;

/** The port of a method that sends commands. */
export function command(send: CommandFunction): RedisAdapter {
  return {
    setIfAbsent: (key, value, unit, amount) =>
      send(["SET", key, value, unit, String(amount), "NX"]),
    eval: (lua, keys, args) =>
      send(["EVAL", lua, String(keys.length), ...keys, ...args]),
    evalSha: (sha, keys, args) =>
      send(["EVALSHA", sha, String(keys.length), ...keys, ...args]),
    scan: (pattern) => scan(send, pattern),
  };
}

/** The same for a function of the user, which may throw instead of rejecting. */
export function commandFunction(send: CommandFunction): RedisAdapter {
  const sendOrTell = async (args: string[]) => {
    try {
      return await send(args);
    } catch (error) {
      if (!isWrongType(error)) throw error;
      // It is a function of this library, which takes something else.
      const rule = "`on` must be a backend, such as memory()";
      wrongType("find the server", rule, send, "the function that makes one");
    }
  };
  return { ...command(sendOrTell), unverified: { client: send } };
}

/** How many keys one SCAN reads before other commands get their turn. */
const SCAN_COUNT = "2000";

/**
 * The matching keys with string values, on the server that `send` asks.
 *
 * @param prefix What the client adds to keys, but not to the pattern of SCAN.
 */
export async function* scan(
  send: CommandFunction,
  pattern: string,
  prefix = "",
): AsyncGenerator<readonly string[]> {
  const match = prefix.replace(/[\\*?[\]]/g, "\\$&") + pattern;
  const options = ["MATCH", match, "COUNT", SCAN_COUNT, "TYPE", "string"];
  let cursor = "0";
  do {
    const reply = await send(["SCAN", cursor, ...options]);
    const [next, keys] = inText(reply) as [unknown, unknown[]];
    // Clients may return numbers for keys that look like them.
    yield keys.map((key) => String(key).slice(prefix.length));
    cursor = String(next);
  } while (cursor !== "0");
}
