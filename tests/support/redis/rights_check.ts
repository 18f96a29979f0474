/**
 * Whether this request is the permission check that the library sends before a client's first lock.
 * Fake servers that count requests use this to recognize the check.
 */
export function isRightsCheck(words: readonly string[]): boolean {
  const [name, lua, keyCount, ...rest] = words;
  return /^EVAL/i.test(name) &&
    (keyCount === "1" && rest.length === 1 || /^local refused/.test(lua));
}
