/** Derives a public id for a hold, because its owner is a secret. */

/** This many digits distinguish 10 million holds, but don't help anyone guess an owner. */
const DIGITS = 12;

/**
 * Returns a short hash of the owner, which is different for each hold and safe to show. Returns
 * `undefined` if the runtime has no hash function, for example in Jest's jsdom.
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
