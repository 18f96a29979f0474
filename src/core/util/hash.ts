/** Hashes text with the Web Crypto API. */

/** Returns the hash in hex, or `null` if the runtime can't compute it, as in Jest's jsdom. */
export async function hash(kind: string, text: string): Promise<string | null> {
  if (globalThis.TextEncoder === undefined || crypto.subtle === undefined) {
    return null;
  }
  const bytes = new TextEncoder().encode(text);
  const digest = new Uint8Array(await crypto.subtle.digest(kind, bytes));
  return [...digest].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}
