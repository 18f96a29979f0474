/** Identifies a hold within this process. */

import type { Hold } from "./claim.ts";

/**
 * Combines an owner and a key into one string, for use as a map key. The string starts with the
 * owner's length. A separator alone would be ambiguous, because users can choose both the key and
 * the owner, and either could contain that separator.
 */
export function joinOwnerAndKey({ key, owner }: Hold): string {
  return `${owner.length}:${owner}${key}`;
}
