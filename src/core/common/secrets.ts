/**
 * Removes passwords, URLs and owners from the errors of clients. Some of these errors contain the
 * whole command that failed, such as AUTH with its password, and loggers print an error's cause.
 */

/** Matches the end of a message that quotes the failed command. */
const QUOTED_COMMAND = /, (?:with args beginning with|command was): .*/gs;
/** Matches a statement's parameters, as PostgreSQL quotes them or as they appear in the SQL. */
const SQL_PARAMETERS = /(?<=\$1 = ').*|(?<=decode\(')[0-9a-f]+/gs;
/** Matches the token in an HTTP header. */
const BEARER_TOKEN = /(?<=Bearer )[^"]+/g;
const URLS = /\b[a-z][\w+.-]*:\/\/(?:\S*@)?[^\s"'`<>]+/gi;
/**
 * Matches a URL that is a source location in a stack trace, so that it isn't redacted. Only a file
 * URL may contain `@`, which starts an npm scope there. In any other URL, the text before `@` could
 * be a password.
 */
const SOURCE_LOCATION = /^(?:file:\/\/\/\S*|[^@]*):\d+:\d+[),]*$/;

/** Errors that are nested more deeply than this are left out. */
const MAX_DEPTH = 8;

/**
 * Returns `cause` itself if it contains nothing to hide. Otherwise returns a copy of the same
 * class. The copy has the strings, numbers and nested errors of `cause` with their secrets removed,
 * and leaves out all other objects.
 */
export function withoutSecrets(cause: unknown): unknown {
  return toRedacted(cause, MAX_DEPTH);
}

function toRedacted(value: unknown, depthLeft: number): unknown {
  if (typeof value === "string") {
    return value.replace(QUOTED_COMMAND, "")
      .replace(SQL_PARAMETERS, "…")
      .replace(BEARER_TOKEN, "…")
      .replace(URLS, (url) => SOURCE_LOCATION.test(url) ? url : "<URL>");
  }
  if (Array.isArray(value)) {
    // Drop an array unless it contains only errors. Any other array may be a command with its
    // arguments, which can be secret.
    if (!value.every(isError)) return undefined;
    const redacted = value.map((element) => toRedacted(element, depthLeft));
    return redacted.every((element, i) => element === value[i])
      ? value
      : redacted;
  }
  if (typeof value === "function") return undefined;
  if (typeof value !== "object" || value === null) return value;
  return isError(value) && depthLeft > 0
    ? toRedactedError(value, depthLeft - 1)
    : undefined;
}

/**
 * Whether `value` is an error. Anything with a `stack` counts too, because under some test runners
 * there are several `Error` classes, and `instanceof` recognizes only one of them.
 */
function isError(value: unknown): value is Error {
  return value instanceof Error ||
    typeof (value as Partial<Error> | undefined)?.stack === "string";
}

/**
 * Whether the property `name` of a PostgreSQL error quotes a value or row that the server rejected.
 * The text can be in any language, so we decide by the SQLSTATE (classes 22 and 23), which Bun's
 * client stores in `errno`.
 */
function quotesUserData(error: Error, name: PropertyKey): boolean {
  if (name !== "detail" && name !== "where") return false;
  const { code, errno } = error as { code?: unknown; errno?: unknown };
  return [code, errno].some((state) => /^2[23]\w{3}$/.test(String(state)));
}

function toRedactedError(error: Error, depthLeft: number): Error {
  const properties = new Map<PropertyKey, unknown>();
  let isUnchanged = true;
  for (const name of Reflect.ownKeys(error)) {
    const original = Reflect.get(error, name);
    const redacted = quotesUserData(error, name)
      ? undefined
      : toRedacted(original, depthLeft);
    isUnchanged &&= redacted === original;
    if (redacted !== undefined) properties.set(name, redacted);
  }
  if (isUnchanged) return error;
  // Some error classes compute `name` and `message` in getters that would fail on the copy.
  properties.set("name", error.name);
  properties.set("message", toRedacted(error.message, depthLeft));
  const copy = new Error();
  Object.setPrototypeOf(copy, Object.getPrototypeOf(error));
  for (const [name, value] of properties) {
    const enumerable = Object.prototype.propertyIsEnumerable.call(error, name);
    const attributes = { enumerable, writable: true, configurable: true };
    Object.defineProperty(copy, name, { value, ...attributes });
  }
  return copy;
}

/**
 * Removes every occurrence of `secret` from `error`, and returns the error. The user's code may
 * recognize the error by its class and properties, for example if it comes from their ORM. So
 * unlike `withoutSecrets()`, this function keeps all properties. It changes the error in place, and
 * copies it only if it is read-only.
 */
export function redactInPlace(error: unknown, secret: string): unknown {
  const replacements = new Map<unknown, unknown>();
  return redactRecursively(error);

  function redactRecursively(value: unknown): unknown {
    if (typeof value === "string") return value.replaceAll(secret, "…");
    if (!isError(value) && !isPlainData(value)) return value;
    if (replacements.has(value)) return replacements.get(value);
    replacements.set(value, value);
    const properties = Object.getOwnPropertyDescriptors(value);
    let isReadOnly = false;
    for (const [name, descriptor] of Object.entries(properties)) {
      // Don't call any getter, except the one for the stack.
      const original = name === "stack"
        ? (value as Error).stack
        : descriptor.value;
      const redacted = redactRecursively(original);
      if (Object.is(redacted, original)) continue;
      isReadOnly ||= !Reflect.set(value as object, name, redacted);
      properties[name] = {
        value: redacted,
        enumerable: descriptor.enumerable!,
        writable: true,
      };
    }
    if (isReadOnly) {
      const copy = Object.defineProperties(new Error(), properties);
      Object.setPrototypeOf(copy, Object.getPrototypeOf(value));
      replacements.set(value, copy);
    }
    return replacements.get(value);
  }
}

/**
 * Whether `value` is an array or a plain object. `redactInPlace()` changes only those and errors,
 * because an instance of another class could be part of a database client.
 */
function isPlainData(value: unknown): boolean {
  return Array.isArray(value) ||
    (value as object | undefined)?.constructor === Object;
}
