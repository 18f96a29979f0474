/** Matches keys against glob patterns, as Redis does. */

/**
 * Converts a Redis glob pattern to a regular expression. It supports `*`, `?`, `[a-z]`, `[^a]`, and
 * a backslash to escape a character.
 */
export function glob(pattern: string): RegExp {
  const source = pattern.replace(
    /\\(.)|\[(\^?)((?:\\.|[^\]])*)\]|[*?]|[\s\S]/g,
    onePart,
  );
  return new RegExp(`^${source}$`, "s");
}

/** Converts one character, wildcard or pair of brackets. */
function onePart(
  all: string,
  escaped?: string,
  not?: string,
  members?: string,
): string {
  if (escaped !== undefined) return quote(escaped);
  if (members !== undefined) {
    return `[${not}${members.replace(/\\(.)|(.)-(.)|[\s\S]/gs, oneOfClass)}]`;
  }
  if (all === "*") return ".*";
  if (all === "?") return ".";
  return quote(all);
}

/** Converts one character or range between brackets. Redis also accepts a reversed range. */
function oneOfClass(
  all: string,
  escaped?: string,
  from?: string,
  to?: string,
): string {
  if (from === undefined || to === undefined) return quote(escaped ?? all);
  return [from, to].sort().map(quote).join("-");
}

function quote(text: string): string {
  return text.replace(/[.*+?^${}()|[\]\\/-]/g, "\\$&");
}
