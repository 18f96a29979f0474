/** Warns about invisible characters and rounded numbers, and prints the library's warnings. */

import process from "../system/process.ts";
import { printMessage } from "./report.ts";

/** Matches white space or an invisible character at either end. */
const PADDED = /^[\s\p{Cf}]|[\s\p{Cf}]$/u;

/**
 * Warns if one of `values` starts or ends with white space or an invisible character, as pasted
 * text often does. We don't trim the value, because a stored key may really contain such
 * characters. The message names the argument, but never shows its value.
 */
export function warnAboutSurroundingSpace(
  values: Record<string, string>,
  json: boolean,
): void {
  for (const [name, value] of Object.entries(values)) {
    if (!PADDED.test(value)) continue;
    const message = `${name} starts or ends with a space, a line break or an ` +
      "invisible character such as a byte order mark; if you pasted it, try again without that";
    printMessage(message, { event: "padded-value", message }, json);
  }
}

/** Warns if `result` has a number that JSON parsing may have rounded, such as a 64-bit id. */
export function warnAboutHugeNumbers(result: unknown, json: boolean): void {
  if (!hasUnsafeNumber(result)) return;
  const message =
    "numbers of 16 or more digits in this result may be shown rounded";
  printMessage(message, { event: "inexact-number", message }, json);
}

/**
 * Prints the process's warnings, such as the library's, in lock-cli's own format. The runtime's
 * format would break the JSON lines that `--json` writes to stderr.
 */
export function redirectProcessWarnings(json: boolean): void {
  process.removeAllListeners("warning");
  process.on("warning", (warning) => {
    const message = warning.message.replace(/^@\S+: /, "");
    printMessage(message, { event: "warning", message }, json);
  });
}

function hasUnsafeNumber(value: unknown): boolean {
  if (typeof value === "number") {
    return Math.abs(value) > Number.MAX_SAFE_INTEGER;
  }
  if (typeof value !== "object" || value === null) return false;
  return !(value instanceof Uint8Array) &&
    Object.values(value).some(hasUnsafeNumber);
}
