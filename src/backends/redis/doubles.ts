/**
 * Tells an object with four methods that has a server behind it from a test double, which knows
 * few scripts. A double gets simpler commands, and those are not safe on a real network.
 */

import type { Port } from "../../clients/port.ts";
import { inText } from "../../clients/text.ts";
import { isTransient, saysCut } from "../../core/common/errors.ts";
import { failure } from "./failure.ts";
import { derivedKey } from "./keys.ts";

/** In the errors of clients whose connection has failed. */
const OF_NETWORK = /timed? ?out|connect|ECONN|socket|fetch|max retries/i;

/**
 * It takes the slot and the rights of the lock's queue. Not the lock's own key, as a double may
 * take any script for the release.
 */
function probedKey(port: Port, key: string): string {
  return derivedKey(port, key, "check");
}

/** Whether the client answers a script that no double knows. Rejects with its error. */
export async function echoes(port: Port, key: string): Promise<boolean> {
  const keys = [probedKey(port, key)];
  const reply = await port.eval("return {KEYS[1], ARGV[1]}", keys, ["a"]);
  return Array.isArray(reply) && inText(reply[1]) === "a";
}

/**
 * Whether a client that has not echoed is a double: it fails at that again while it answers
 * `GET`. Rejects with the client's error if that is one of a server or a connection.
 */
export async function isDouble(port: Port, key: string): Promise<boolean> {
  await port.get!(key);
  try {
    return !await echoes(port, key);
  } catch (cause) {
    const error = failure("ask for", key, cause, port);
    if (error.reply === "NOPERM") return false;
    const text = String(cause).replaceAll(probedKey(port, key), "");
    if (isTransient(error) || saysCut(error) || OF_NETWORK.test(text)) {
      throw cause;
    }
    return true;
  }
}
