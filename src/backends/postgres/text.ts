/** Encodes the keys, labels and values of users for PostgreSQL, and decodes them again. */

/** Escapes backslashes and the NUL character, which PostgreSQL can't store in a text. */
export function encode(text: string): string {
  return /[\\\0]/.test(text)
    ? text.replaceAll("\\", "\\\\").replaceAll("\0", "\\0")
    : text;
}

/** Reverses `encode()`. */
export function decode(text: string): string {
  return text.includes("\\")
    ? text.replace(/\\([\\0])/g, (_, sign) => sign === "0" ? "\0" : "\\")
    : text;
}

/** Rewrites JSON in ASCII, which fits any database encoding. That can triple its size. */
export function inAscii(json: string): string {
  return json.replace(
    /[\u0080-\uffff]/g,
    (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}

const DIGITS = "0123456789abcdef";

/** Returns SQL for `text` that means the same with every client and every server setting. */
export function literal(text: string): string {
  if (/^[\w.:@#&*/-]*$/.test(text)) return `'${text}'`;
  const bytes = new TextEncoder().encode(text);
  // Avoid a string for each byte, because a result of `once()` may have megabytes.
  const digits = new Uint8Array(2 * bytes.length);
  for (let i = 0; i < bytes.length; i++) {
    digits[2 * i] = DIGITS.charCodeAt(bytes[i] >> 4);
    digits[2 * i + 1] = DIGITS.charCodeAt(bytes[i] & 15);
  }
  const hex = new TextDecoder().decode(digits);
  return `convert_from(decode('${hex}', 'hex'), 'UTF8')`;
}

/** Starts each query. Without the comment, Pgpool-II would send reading queries to a standby. */
export const SELECT = "/*NO LOAD BALANCE*/SELECT";
