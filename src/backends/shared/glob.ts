/** Glob patterns for keys, as in Redis. */

/**
 * A glob pattern of Redis as a regular expression: `*`, `?`, `[a-z]`, `[^a]`, and `\\` to
 * escape.
 */
export function glob(pattern: string): RegExp {
  const source = pattern.replace(
    /\\(.)|\[(\^?)((?:\\.|[^\]])*)\]|[*?]|[\s\S]/g,
    (all, escaped, not, members) =>
      escaped !== undefined
        ? quote(escaped)
        : members !== undefined
        ? `[${not}${members.replace(/\\(.)|(.)-(.)|[\s\S]/gs, oneOfClass)}]`
        : all === "*"
        ? ".*"
        : all === "?"
        ? "."
        : quote(all),
  );
  return new RegExp(`^${source}$`, "s");
}

/** The part between brackets, for a regular expression. A range may be reversed. */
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
