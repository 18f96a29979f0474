/**
 * Quotes text for a shell. The library's status page has a copy of this code, because lock-cli can
 * import only the library's public API. `cli/tests/quoting_test.ts` tests both copies.
 */

/**
 * Characters that can't be shown or copied as they are. A browser copies a no-break space as a
 * space, and U+202E reverses the rest of a line.
 */
const UNPRINTABLE = /[\p{Cc}\xa0\u2028\u2029\u202e]/u;

/**
 * Quotes `text` so that sh, bash, zsh and fish all read it as one argument with exactly that text.
 */
export function quoteForShell(text: string): string {
  // Simple text needs no quotes, unless it starts with `=`, which zsh expands, or `%`, which fish
  // expands.
  if (/^(?![=%])[\w@%+=:,./-]+$/.test(text)) return text;
  // Quote trailing line breaks separately, because a shell would drop them from `$(printf …)`.
  const body = text.replace(/\n+$/, "");
  const quoted = UNPRINTABLE.test(body)
    ? toPrintfSubstitution(body)
    : singleQuote(body);
  return quoted + singleQuote(text.slice(body.length)) || "''";
}

/**
 * Puts `text` in single quotes, but escapes its single quotes and backslashes outside them.
 * Backslashes can't stay inside, because fish treats them as escapes there too.
 */
function singleQuote(text: string): string {
  return text.replace(
    /(['\\])|[^'\\]+/g,
    (part, special) => special ? `\\${part}` : `'${part}'`,
  );
}

/**
 * Returns `"$(printf '…')"` with octal escapes, which expands to `text`. We need printf, because
 * the shells have no common syntax for escaping unprintable characters.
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
