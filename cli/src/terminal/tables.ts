/** Lays out text in columns that fit the terminal. */

/** Formats a line of `lock-cli show`, with a name and its value in two columns. */
export function formatField(name: string, value: string): string {
  return `${name.padEnd(15)}${value}`.trimEnd();
}

/**
 * Matches characters that may take two columns in a terminal. The package `string-width` is more
 * exact, but loading it would make lock-cli start about a quarter slower.
 */
const WIDE_CHARACTER =
  /[\u1100-\u115f\u2e80-\u303e\u3041-\ua4cf\uac00-\ud7a3\uf900-\ufaff\ufe30-\ufe6f\uff00-\uff60\uffe0-\uffe6\u{20000}-\u{3fffd}]|\p{Emoji_Presentation}/u;
/** Characters that take no column of their own. */
const ZERO_WIDTH_CHARACTER = /\p{Mn}|\p{Me}|\p{Cf}/u;

function characterWidthOf(character: string): number {
  if (character < "\x7f") return 1;
  if (ZERO_WIDTH_CHARACTER.test(character)) return 0;
  return WIDE_CHARACTER.test(character) ? 2 : 1;
}

/** How many columns `text` takes in a terminal. */
export function displayWidthOf(text: string): number {
  let columns = 0;
  for (const character of text) columns += characterWidthOf(character);
  return columns;
}

/** Shortens `text` to `columns` with an ellipsis, if it is wider. */
export function truncate(text: string, columns: number): string {
  if (displayWidthOf(text) <= columns) return text;
  if (columns < 1) return "";
  let start = "";
  let columnsLeft = columns - 1;
  for (const character of text) {
    columnsLeft -= characterWidthOf(character);
    if (columnsLeft < 0) break;
    start += character;
  }
  return `${start}…`;
}

function padToWidth(text: string, columns: number): string {
  return text + " ".repeat(Math.max(0, columns - displayWidthOf(text)));
}

/** A table's column is never shortened to less than this. */
const MIN_COLUMN_WIDTH = 6;

/** Formats rows as a table, and truncates the columns in `shrinkableColumns` to fit `width`. */
export function formatTable(
  rows: readonly (readonly string[])[],
  width: number,
  shrinkableColumns: readonly number[],
): string[] {
  const widths = rows[0].map((_, i) =>
    // Spreading the rows into `Math.max()` would fail for a long table, because a call takes only
    // about 100,000 arguments.
    rows.reduce((max, row) => Math.max(max, displayWidthOf(row[i])), 0)
  );
  let excess = widths.reduce((sum, it) => sum + it + 2, -2) - width;
  for (; excess > 0; excess--) {
    const widest = shrinkableColumns.reduce((a, b) =>
      widths[b] > widths[a] ? b : a
    );
    if (widths[widest] <= MIN_COLUMN_WIDTH) break;
    widths[widest]--;
  }
  return rows.map((row) =>
    truncate(
      row.map((cell, i) => padToWidth(truncate(cell, widths[i]), widths[i]))
        .join("  ")
        .trimEnd(),
      width,
    )
  );
}
