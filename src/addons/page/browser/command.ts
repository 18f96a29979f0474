/**
 * Writes the command that releases a lock from a terminal. lock-cli quotes its hints in the same
 * way, but can't import this file, so `cli/tests/quoting_test.ts` tests both.
 */

/** Returns the command, unless the key contains NUL, which no argument of a program can contain. */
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

/** Writes `text` as one word that sh, bash, zsh and fish all read as that text. */
function toShellArgument(text: string): string {
  // zsh expands a leading `=`, and fish a leading `%`.
  if (/^(?![=%])[\w@%+=:,./-]+$/.test(text)) return text;
  // A shell drops the line breaks at the end of a command's output, so printf can't write those.
  const body = text.replace(/\n+$/, "");
  const argument = UNPRINTABLE.test(body)
    ? toPrintfSubstitution(body)
    : singleQuote(body);
  return argument + singleQuote(text.slice(body.length)) || "''";
}

/** A backslash stays outside the quotes, because fish treats it as an escape inside them too. */
function singleQuote(text: string): string {
  return text.replace(
    /(['\\])|[^'\\]+/g,
    (part, special) => special ? `\\${part}` : `'${part}'`,
  );
}

/** Lets printf write the text, because the shells have no escapes in common. */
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
