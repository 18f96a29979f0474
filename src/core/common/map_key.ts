/** Names a hold within this process. */

/** One text for an owner and a key, for maps. Callers may choose both, so no separator would do. */
export function mapKeyOf(owner: string, key: string): string {
  return `${owner.length}:${owner}${key}`;
}
