/** Escapes untrusted text, such as keys, so that it can't control a terminal or a shell. */

import { quoteForShell } from "./shell_quoting.ts";

const ESCAPES: Record<string, string> = { "\n": "\\n", "\r": "\\r" };

/** Writes a character as a string literal would, for example `\r`, `\x1b` or `\u2028`. */
function escapeCharacter(character: string): string {
  const hex = character.charCodeAt(0).toString(16).padStart(2, "0");
  return ESCAPES[character] ?? (hex.length > 2 ? `\\u${hex}` : `\\x${hex}`);
}

/**
 * Makes text safe to print, by escaping control characters, line breaks, and U+202E, which reverses
 * the rest of a line. Other direction marks stay, because Hebrew and Arabic text needs them.
 */
export function escapeForTerminal(text: string): string {
  return text.replace(
    // deno-lint-ignore no-control-regex
    /[\x00-\x1f\x7f-\x9f\u2028\u2029\u202e]/g,
    escapeCharacter,
  );
}

/** Quotes a key that a message asks the user to type, so that it can be pasted into a shell. */
export function quoteKeyForShell(key: string): string {
  return /["$`\\!]/.test(escapeForTerminal(key))
    ? quoteForShell(key)
    : `"${key}"`;
}

/** Escapes the characters that JSON allows, but that control a terminal or reorder its text. */
export function escapeJsonForTerminal(json: string): string {
  return json.replace(
    /[\x7f-\x9f\u2028\u2029\p{Bidi_Control}]/gu,
    (character) =>
      `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}
