/** Derives a public id for a hold, because its owner is a secret. */

import { hash } from "../util/hash.ts";

/** This many digits distinguish 10 million holds, but don't help anyone guess an owner. */
const DIGITS = 12;

/**
 * Returns a short hash of the owner, which is different for each hold and safe to show. Returns
 * `undefined` if the runtime has no hash function, for example in Jest's jsdom.
 */
export async function publicIdOf(owner: string): Promise<string | undefined> {
  return (await hash("SHA-256", owner))?.slice(0, DIGITS);
}
