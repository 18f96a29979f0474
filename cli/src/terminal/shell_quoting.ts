/**
 * Quotes text for a shell. The library's status page has a copy of this code, because it is no part
 * of the public API. `cli/tests/quoting_test.ts` tests both.
 */

/**
 * Characters that can't be shown or copied as they are. A browser copies a no-break space as a
 * space, and U+202E reverses the rest of a line.
 */
const UNPRINTABLE = /[\p{Cc}\xa0\u2028\u2029\u202e]/u;

/** Writes `text` as one word that sh, bash, zsh and fish all read as that text. */
export function quoteForShell(text: string): string {
  // zsh expands a leading `=`, and fish a leading `%`.
  if (/^(?![=%])[\w@%+=:,./-]+$/.test(text)) return text;
  // A shell drops the line breaks at the end of a command's output, so printf can't write those.
  const body = text.replace(/\n+$/, "");
  const quoted = UNPRINTABLE.test(body)
    ? toPrintfSubstitution(body)
    : singleQuote(body);
  return quoted + singleQuote(text.slice(body.length)) || "''";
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
