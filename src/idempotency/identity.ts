/** Recognizes a retry of `runIdempotent()`. Other versions read its key and its fingerprint. */

import { kindOf, wrongType } from "../core/common/checks.ts";
import {
  callerOf,
  hashOf,
  isWholeNumber,
  lockKeyOf,
  unquote,
} from "./shared/keys.ts";

/** Matches the kinds of values that JSON shows. A `Date` has become a string before this check. */
const VISIBLE =
  /^\[object (Object|Array|String|Number|Boolean|Null|Undefined)\]$/;

/**
 * Returns the identity of a call, or `undefined` if its key is invalid. It is that of a POST to `/`
 * with `payload` as its JSON body, which the recipes of version 0.8 have stored.
 *
 * @throws {TypeError | RangeError} `callerId` or `payload` is invalid.
 */
export async function identify(
  callerId: unknown,
  key: unknown,
  payload: unknown,
): Promise<{ key: string; fingerprint: string } | undefined> {
  const caller = callerOf(
    callerId,
    "caller",
    "must be a string or a safe integer",
  );
  const text = textOf(key);
  // Unrelated calls would share a blank key.
  if (text.trim() === "") return undefined;
  const body = new TextEncoder().encode(JSON.stringify(payload, refuseHidden));
  return {
    key: await lockKeyOf(caller, text),
    fingerprint: await hashOf(["POST", "/"], body),
  };
}

/** Returns a key as text, which is empty if the key has the wrong type. */
function textOf(key: unknown): string {
  if (typeof key === "string") return unquote(key) ?? key;
  return isWholeNumber(key) ? String(key) : "";
}

/** Throws for a part whose content JSON can't show, such as a function, a bigint or a `Map`. */
function refuseHidden(_name: string, part: unknown): unknown {
  const isVisible = VISIBLE.test(Object.prototype.toString.call(part));
  if (isVisible) return part;
  const rule = "each part of payload must be a JSON value";
  return wrongType("identify a call", rule, part, kindOf(part));
}
