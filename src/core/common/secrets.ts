/**
 * Removes passwords, URLs and owners from the errors of clients. Some of these errors contain the
 * whole command that failed, such as AUTH with its password, and loggers print an error's cause.
 */

/** Matches the end of a message that quotes the failed command. */
const COMMAND = /, (?:with args beginning with|command was): .*/gs;
/** Matches a statement's parameters, as PostgreSQL quotes them or as they appear in the SQL. */
const PARAMETERS = /(?<=\$1 = ').*|(?<=decode\(')[0-9a-f]+/gs;
/** Matches the token in an HTTP header. */
const TOKEN = /(?<=Bearer )[^"]+/g;
const URLS = /\b[a-z][\w+.-]*:\/\/(?:\S*@)?[^\s"'`<>]+/gi;
/** Matches a source location in a stack trace. In a file URL, `@` starts an npm scope. */
const LINE = /^(?:file:\/\/\/\S*|[^@]*):\d+:\d+[),]*$/;

/** Errors that are nested more deeply than this are left out. */
const DEPTH = 8;

/**
 * Returns `cause` itself if it contains nothing to hide. Otherwise it returns a copy of the same
 * class, which keeps the cleaned strings, numbers and nested errors, but no other objects.
 */
export function withoutSecrets(cause: unknown): unknown {
  return clean(cause, DEPTH);
}

function clean(value: unknown, depth: number): unknown {
  if (typeof value === "string") {
    return value.replace(COMMAND, "")
      .replace(PARAMETERS, "…")
      .replace(TOKEN, "…")
      .replace(URLS, (url) => LINE.test(url) ? url : "<URL>");
  }
  if (Array.isArray(value)) {
    // An array of anything but errors may be a command with its arguments.
    if (!value.every(isError)) return undefined;
    const all = value.map((one) => clean(one, depth));
    return all.every((one, i) => one === value[i]) ? value : all;
  }
  if (typeof value === "function") return undefined;
  if (typeof value !== "object" || value === null) return value;
  return isError(value) && depth > 0 ? cleanError(value, depth - 1) : undefined;
}

/** Also checks the shape, because test runners have several `Error` classes. */
function isError(value: unknown): value is Error {
  return value instanceof Error ||
    typeof (value as Partial<Error> | undefined)?.stack === "string";
}

/**
 * Whether PostgreSQL quotes a refused value or row in this member of its error. The text can be in
 * any language, so this goes by the SQLSTATE, which Bun calls `errno`.
 */
function quotesData(error: Error, name: PropertyKey): boolean {
  if (name !== "detail" && name !== "where") return false;
  const { code, errno } = error as { code?: unknown; errno?: unknown };
  return [code, errno].some((state) => /^2[23]\w{3}$/.test(String(state)));
}

function cleanError(error: Error, depth: number): Error {
  const members = new Map<PropertyKey, unknown>();
  let isClean = true;
  for (const name of Reflect.ownKeys(error)) {
    const before = Reflect.get(error, name);
    const after = quotesData(error, name) ? undefined : clean(before, depth);
    isClean &&= after === before;
    if (after !== undefined) members.set(name, after);
  }
  if (isClean) return error;
  // Some classes compute these two with getters that would fail on a copy.
  members.set("name", error.name);
  members.set("message", clean(error.message, depth));
  const copy = new Error();
  Object.setPrototypeOf(copy, Object.getPrototypeOf(error));
  for (const [name, value] of members) {
    const enumerable = Object.prototype.propertyIsEnumerable.call(error, name);
    const rest = { enumerable, writable: true, configurable: true };
    Object.defineProperty(copy, name, { value, ...rest });
  }
  return copy;
}

/**
 * Removes every occurrence of `secret` from `error`. This is for errors that the caller must get in
 * their original form, because it recognizes them by their class and members. So the error is
 * changed in place, and copied only if it is read-only.
 */
export function withoutText(error: unknown, secret: string): unknown {
  const seen = new Map<unknown, unknown>();
  return hide(error);

  function hide(value: unknown): unknown {
    if (typeof value === "string") return value.replaceAll(secret, "…");
    if (!isError(value) && !isData(value)) return value;
    if (seen.has(value)) return seen.get(value);
    seen.set(value, value);
    const members = Object.getOwnPropertyDescriptors(value);
    let isFixed = false;
    for (const [name, member] of Object.entries(members)) {
      // Don't call any getter, except the one for the stack.
      const before = name === "stack" ? (value as Error).stack : member.value;
      const after = hide(before);
      if (Object.is(after, before)) continue;
      isFixed ||= !Reflect.set(value as object, name, after);
      members[name] = {
        value: after,
        enumerable: member.enumerable!,
        writable: true,
      };
    }
    if (isFixed) {
      const copy = Object.defineProperties(new Error(), members);
      Object.setPrototypeOf(copy, Object.getPrototypeOf(value));
      seen.set(value, copy);
    }
    return seen.get(value);
  }
}

/** Whether `value` is an array or a plain object, and therefore not part of a client. */
function isData(value: unknown): boolean {
  return Array.isArray(value) ||
    (value as object | undefined)?.constructor === Object;
}
