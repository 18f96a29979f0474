/** Encodes the keys, labels and values of users for PostgreSQL, and decodes them again. */

/** PostgreSQL has no character 0 in its texts. */
export function encode(text: string): string {
  return /[\\\0]/.test(text)
    ? text.replaceAll("\\", "\\\\").replaceAll("\0", "\\0")
    : text;
}

/** The text that was encoded. */
export function decode(text: string): string {
  return text.includes("\\")
    ? text.replace(/\\([\\0])/g, (_, sign) => sign === "0" ? "\0" : "\\")
    : text;
}

/** The same JSON for a database with any encoding, at up to three times the size. */
export function inAscii(json: string): string {
  return json.replace(
    /[\u0080-\uffff]/g,
    (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}

const DIGITS = "0123456789abcdef";

/** A literal that no setting of the server, and no client, reads in another way. */
export function literal(text: string): string {
  if (/^[\w.:@#&*/-]*$/.test(text)) return `'${text}'`;
  const bytes = new TextEncoder().encode(text);
  // Without a string for each byte: a result of `once()` may have megabytes.
  const digits = new Uint8Array(2 * bytes.length);
  for (let i = 0; i < bytes.length; i++) {
    digits[2 * i] = DIGITS.charCodeAt(bytes[i] >> 4);
    digits[2 * i + 1] = DIGITS.charCodeAt(bytes[i] & 15);
  }
  const hex = new TextDecoder().decode(digits);
  return `convert_from(decode('${hex}', 'hex'), 'UTF8')`;
}

/** Begins each query, or Pgpool-II would send those that only read to a standby. */
export const SELECT = "/*NO LOAD BALANCE*/SELECT";
