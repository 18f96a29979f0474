/** Removes a password from the command line, which other users can see in the process list. */
import { closeSync, openSync, readFileSync, writeSync } from "node:fs";

import { throwUsageError } from "../failure.ts";
import { readStatFields } from "../system/processes.ts";
import process from "../system/process.ts";

/** The index of `arg_start` in `/proc/self/stat`, counted after the name of the process. */
const ARG_START = 45;

/**
 * Hides lock-cli's command line from other users if one of the `urls` on it has a password. Throws
 * a usage error if it can't be hidden.
 */
export function hidePasswordsFromPsOrThrow(urls: readonly string[]): void {
  if (urls.some(hasUrlCredentials) && !tryHideCommandLine("lock-cli")) {
    throwUsageError(
      "other users can see a password on the command line; put the URL in " +
        "LOCK_SERVER, or in another variable and pass --server env:NAME",
    );
  }
}

/**
 * Replaces the process's command line with `title`. Returns whether that worked, as far as we can
 * check.
 *
 * In Node and Deno, setting `process.title` overwrites the command line. In Bun it doesn't, so we
 * overwrite it through `/proc/self/mem`, which only Linux has.
 */
function tryHideCommandLine(title: string): boolean {
  process.title = title;
  if (process.platform !== "linux") return !("Bun" in globalThis);
  try {
    if (isPasswordHidden()) return true;
    const [start, end] = readStatFields("self")!.slice(ARG_START).map(Number);
    const bytes = new Uint8Array(end - start);
    bytes.set(new TextEncoder().encode(title).subarray(0, end - start - 1));
    const memory = openSync("/proc/self/mem", "r+");
    try {
      writeSync(memory, bytes, 0, bytes.length, start);
    } finally {
      closeSync(memory);
    }
    return isPasswordHidden();
  } catch {
    return false;
  }
}

function isPasswordHidden(): boolean {
  return !hasUrlCredentials(readFileSync("/proc/self/cmdline", "utf8"));
}

/** Whether there is a URL in `text` with a user or a password. */
export function hasUrlCredentials(text: string): boolean {
  return /:\/\/[^\0]*@|[?&]\w*password=/.test(text);
}
