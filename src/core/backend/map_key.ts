/** Identifies a hold within this process. */

import type { Hold } from "./claim.ts";

/**
 * Combines an owner and a key into one string, for use as a map key. It starts with the owner's
 * length, because callers can choose both strings, so either could contain any separator.
 */
export function toMapKey({ key, owner }: Hold): string {
  return `${owner.length}:${owner}${key}`;
}
