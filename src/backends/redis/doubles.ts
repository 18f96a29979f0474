/**
 * Tells an object with four methods that has a server behind it from a test double, which knows
 * few scripts. A double gets simpler commands, and those are not safe on a real network.
 */

import type { Port } from "../../clients/port.ts";
import { inText } from "../../clients/text.ts";
import { isTransient, saysCut } from "../../core/common/errors.ts";
import { drawOwner } from "../../core/common/keys.ts";
import { failure } from "./failure.ts";

/**
 * Whether the client answers a script that no double knows. Rejects with its error.
 *
 * @param key That of a lock, as the user may have a right only to keys like it.
 */
export async function echoes(port: Port, key: string): Promise<boolean> {
  const word = drawOwner();
  // Not the lock's own key, as a double may take any script for the release.
  const beside = `${key}:{${word}}:seen`;
  const reply = await port.eval("return {KEYS[1], ARGV[1]}", [beside], [word]);
  return Array.isArray(reply) && inText(reply[1]) === word;
}

/**
 * The same after that has failed once. It is a double if it rejects the script again while it
 * answers `GET`. Rejects with the client's error if that is one of a server or a connection.
 */
export async function echoesAfterAll(
  port: Port,
  key: string,
): Promise<boolean> {
  await port.get!(key);
  try {
    return await echoes(port, key);
  } catch (cause) {
    const error = failure("ask for", key, cause, port);
    const isOfServer = isTransient(error) || saysCut(error) ||
      /NOPERM|timed? ?out|connect|ECONN|socket|fetch|max retries/i.test(
        String(cause),
      );
    if (isOfServer) throw cause;
    return false;
  }
}
