/** The public name of a hold, as its owner is a secret. */

/** So many digits tell 10 million holds apart, and don't help to guess an owner. */
const DIGITS = 12;

/**
 * A short hash of the owner: different for each hold, and no secret. `undefined` where there
 * is no hash function, as in Jest's jsdom.
 */
export async function publicIdOf(owner: string): Promise<string | undefined> {
  if (globalThis.TextEncoder === undefined || crypto.subtle === undefined) {
    return undefined;
  }
  const bytes = new TextEncoder().encode(owner);
  const hash = new Uint8Array(await crypto.subtle.digest("SHA-256", bytes));
  const digits = Array.from(hash, (byte) => byte.toString(16).padStart(2, "0"));
  return digits.join("").slice(0, DIGITS);
}
