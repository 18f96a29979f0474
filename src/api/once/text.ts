/**
 * Converts between a result of `once()` and the text that the server stores. That text is the
 * result as JSON, or an error message if the result was not a JSON value.
 */

import type { StoredResult } from "../../core/backend/results.ts";
import { LockBackendError } from "../../core/common/errors.ts";
import { toJSONTextOrThrow } from "./json.ts";

/** Marks a stored text as an error message. No JSON text starts with this character. */
const ERROR_PREFIX = "!";

/** Returns the text to store for `value`. Throws a `TypeError` if that is not a JSON value. */
export function toResultTextOrThrow(key: string, value: unknown): string {
  return toJSONTextOrThrow(`store the result of "${key}"`, value);
}

/** Returns the text to store in place of a result for which `toResultTextOrThrow()` has thrown. */
export function toStoredErrorText({ message }: TypeError): string {
  return ERROR_PREFIX + JSON.stringify(message);
}

/**
 * Returns the text of `stored`, unless `stored` is still the old result with the id `oldResultId`.
 */
export function findNewResultText(
  stored: StoredResult | undefined,
  oldResultId: string | undefined,
): string | undefined {
  return stored?.id === oldResultId ? undefined : stored?.text;
}

/** Parses a stored result. Throws the stored error if the run's result was not a JSON value. */
export function parseResultOrThrow(key: string, text: string): unknown {
  if (text === "") return undefined;
  let storedMessage: string;
  try {
    if (!text.startsWith(ERROR_PREFIX)) return JSON.parse(text);
    storedMessage = JSON.parse(text.slice(1));
  } catch (cause) {
    const message = `Cannot read the result of "${key}": it is not JSON`;
    throw new LockBackendError(key, message, cause);
  }
  throw new TypeError(
    `${storedMessage}. This error is remembered from an earlier run, so call ` +
      "forgetResult() after you have fixed the function",
  );
}
