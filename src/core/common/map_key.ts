/** Identifies a hold within this process. */

/**
 * Combines an owner and a key into one string, for use as a map key. It starts with the owner's
 * length, because callers can choose both strings, so either could contain any separator.
 */
export function mapKeyOf(owner: string, key: string): string {
  return `${owner.length}:${owner}${key}`;
}
