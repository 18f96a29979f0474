/** Warns of values and results that look right but are not. */

import process from "../system/process.ts";
import { printMessage } from "./report.ts";

/** Matches white space or an invisible character at either end. */
const PADDED = /^[\s\p{Cf}]|[\s\p{Cf}]$/u;

/**
 * Points out invisible characters around pasted values, which make them differ from the clean ones.
 * We don't trim them, because a stored key may contain them too. The message never shows a value.
 */
export function warnIfPadded(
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

/** Points out that parsing may have changed a number in `result`, such as an id of 64 bits. */
export function warnIfRounded(result: unknown, json: boolean): void {
  if (!hasUnsafeNumber(result)) return;
  const message =
    "numbers of 16 or more digits in this result may be shown rounded";
  printMessage(message, { event: "inexact-number", message }, json);
}

/** Prints the library's warnings like our own, because the runtime's format would break `--json`. */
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
