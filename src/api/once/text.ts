/** Writes and reads the text of a stored result: a JSON value, or the reason why there is none. */

import type { StoredResult } from "../../core/backend/results.ts";
import { LockBackendError } from "../../core/common/errors.ts";
import { toJSONText } from "./json.ts";

/** The prefix of an error message that is stored instead of a result. JSON never starts with it. */
const REFUSED = "!";

/** Returns the text to store for `value`. Throws a `TypeError` if that is not a JSON value. */
export function textOf(key: string, value: unknown): string {
  return toJSONText(`store the result of "${key}"`, value);
}

/** Returns the text to store for an error of `textOf()`. */
export function textOfRefusal({ message }: TypeError): string {
  return REFUSED + JSON.stringify(message);
}

/** Returns the stored result if it is newer than the one with the id `seen`. */
export function newText(
  stored: StoredResult | undefined,
  seen: string | undefined,
): string | undefined {
  return stored?.id === seen ? undefined : stored?.text;
}

/** Parses a stored result. Throws the stored error if the run's result was not a JSON value. */
export function valueOf(key: string, text: string): unknown {
  if (text === "") return undefined;
  let refusal: string;
  try {
    if (!text.startsWith(REFUSED)) return JSON.parse(text);
    refusal = JSON.parse(text.slice(1));
  } catch (cause) {
    const message = `Cannot read the result of "${key}": it is not JSON`;
    throw new LockBackendError(key, message, cause);
  }
  throw new TypeError(
    `${refusal}. This error is remembered from an earlier run, so call ` +
      "forgetResult() after you have fixed the function",
  );
}
