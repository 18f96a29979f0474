/** Converts replies to text, for clients that are configured to return bytes. */

/** Made when the first bytes come, as Jest's jsdom has none. */
let decoder: TextDecoder | undefined;

/** `reply` with text in place of bytes, also in arrays. */
export function inText(reply: unknown): unknown {
  if (typeof reply !== "object" || reply === null) return reply;
  if (reply instanceof Uint8Array) {
    // A byte order mark is a part of the key that begins with it.
    decoder ??= new TextDecoder("utf-8", { ignoreBOM: true });
    return decoder.decode(reply);
  }
  return Array.isArray(reply) ? reply.map(inText) : reply;
}
