/** Derives a public id for a hold, because its owner is a secret. */

import { canHash } from "../util/hash.ts";
import { sha256 } from "../util/sha256.ts";

/**
 * The number of hexadecimal digits in an id. It is enough to tell 10 million holds apart, and the
 * digits don't help anyone guess the owner.
 */
const ID_DIGITS = 12;

/**
 * Returns a short hash of the owner, which is different for each hold and safe to show. Returns
 * `undefined` if the runtime has no hash function, for example in Jest's jsdom.
 */
export async function hashToPublicId(
  owner: string,
): Promise<string | undefined> {
  return canHash() ? (await sha256(owner)).slice(0, ID_DIGITS) : undefined;
}
