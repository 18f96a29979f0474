/**
 * Formats the shell command that releases a lock from a terminal. lock-cli quotes the commands in
 * its hints in the same way, but can't import this file, so `cli/tests/quoting_test.ts` tests both
 * implementations.
 */

/**
 * Returns the `lock-cli free` command for `key`. Returns `undefined` if the key contains NUL, which
 * no command-line argument can contain.
 */
export function formatFreeCommand(key: string): string | undefined {
  if (key.includes("\0")) return undefined;
  return `lock-cli free ${key.startsWith("-") ? "-- " : ""}${
    toShellArgument(key)
  }`;
}

/**
 * Characters that can't be shown or copied as they are. A browser copies a no-break space as a
 * space, and U+202E reverses the rest of a line.
 */
const UNPRINTABLE = /[\p{Cc}\xa0\u2028\u2029\u202e]/u;

/** Quotes `text` as a single argument that sh, bash, zsh and fish all read as that text. */
function toShellArgument(text: string): string {
  // zsh expands a leading `=`, and fish a leading `%`.
  if (/^(?![=%])[\w@%+=:,./-]+$/.test(text)) return text;
  // Quote trailing line breaks separately. `$(printf …)` can't produce them, because a shell drops
  // the line breaks at the end of a command's output.
  const body = text.replace(/\n+$/, "");
  const argument = UNPRINTABLE.test(body)
    ? toPrintfSubstitution(body)
    : singleQuote(body);
  return argument + singleQuote(text.slice(body.length)) || "''";
}

/**
 * Puts `text` in single quotes. Backslashes and single quotes are escaped outside the quotes,
 * because fish treats a backslash as an escape even inside them.
 */
function singleQuote(text: string): string {
  return text.replace(
    /(['\\])|[^'\\]+/g,
    (part, special) => special ? `\\${part}` : `'${part}'`,
  );
}

/**
 * Returns a `"$(printf …)"` expression that produces `text`. We need printf for unprintable
 * characters, because the shells have no escape sequences in common.
 */
function toPrintfSubstitution(text: string): string {
  const toOctalEscape = (byte: number) =>
    `\\${byte.toString(8).padStart(3, "0")}`;
  const format = text.replace(
    /^-|[^\p{L}\w @:,./-]/gu,
    (character) =>
      [...new TextEncoder().encode(character)].map(toOctalEscape).join(""),
  );
  return `"$(printf '${format}')"`;
}
