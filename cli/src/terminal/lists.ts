/** Formats lists for messages, and shortens long ones, because a lock can have thousands of keys. */

import { escapeForTerminal } from "./escaping.ts";
import { formatCommandLine } from "./passwords.ts";

/** How many keys a message names. */
const MAX_LISTED_KEYS = 5;
/** How many arguments a message shows at each end of a long command line. */
const ARGUMENTS_AT_EACH_END = 20;

/**
 * Formats keys for a message, for example `"lock:a", "lock:b"`. If there are many, it names the
 * first few and their number.
 */
export function formatKeys(
  keys: readonly string[],
  sanitize: (key: string) => string = escapeForTerminal,
): string {
  const listed = keys.slice(0, MAX_LISTED_KEYS)
    .map((key) => `"${sanitize(key)}"`);
  if (keys.length > MAX_LISTED_KEYS) listed.push(`… (${keys.length} keys)`);
  return listed.join(", ");
}

/** Formats a command line that a message suggests, and leaves out the middle of a very long one. */
export function formatSuggestedLine(args: readonly string[]): string {
  const omitted = args.length - 2 * ARGUMENTS_AT_EACH_END;
  if (omitted <= 0) return formatCommandLine(args);
  const start = formatCommandLine(args.slice(0, ARGUMENTS_AT_EACH_END));
  const end = formatCommandLine(args.slice(-ARGUMENTS_AT_EACH_END));
  return `${start} … (${omitted} more) … ${end}`;
}
