/**
 * Removes passwords, URLs and owners from the errors of clients. Some carry the whole
 * command that failed, such as AUTH with its password, and loggers print causes.
 */

/** What follows in a message is the command. */
const COMMAND = /, (?:with args beginning with|command was): .*/gs;
/** The parameters of a statement, as PostgreSQL repeats them or as they stand in it. */
const PARAMETERS = /(?<=\$1 = ').*|(?<=decode\(')[0-9a-f]+/gs;
/** The token in a header of HTTP. */
const TOKEN = /(?<=Bearer )[^"]+/g;
const URLS = /\b[a-z][\w+.-]*:\/\/(?:\S*@)?[^\s"'`<>]+/gi;
/** The address of a line of code, as in a stack. In a file's, `@` begins a scope of npm. */
const LINE = /^(?:file:\/\/\/\S*|[^@]*):\d+:\d+[),]*$/;

/** Errors inside errors, deeper than this, are left out. */
const DEPTH = 8;

/**
 * `cause` itself if there is nothing to hide. Otherwise a copy of the same class, with its
 * texts, numbers and inner errors, but without other objects.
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
    // A list of words is a command.
    if (!value.every(isError)) return undefined;
    const all = value.map((one) => clean(one, depth));
    return all.every((one, i) => one === value[i]) ? value : all;
  }
  if (typeof value === "function") return undefined;
  if (typeof value !== "object" || value === null) return value;
  return isError(value) && depth > 0 ? cleanError(value, depth - 1) : undefined;
}

/** Not by its class: test runners have several of them. */
function isError(value: unknown): value is Error {
  return value instanceof Error ||
    typeof (value as Partial<Error> | undefined)?.stack === "string";
}

function cleanError(error: Error, depth: number): Error {
  const members = new Map<PropertyKey, unknown>();
  let isClean = true;
  for (const name of Reflect.ownKeys(error)) {
    const before = Reflect.get(error, name);
    const after = clean(before, depth);
    isClean &&= after === before;
    if (after !== undefined) members.set(name, after);
  }
  if (isClean) return error;
  // Some classes compute these, and only for their own objects.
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
 * `error` without `secret`, wherever that stands in it. For errors that the caller has to
 * get as they are, as it tells them by their class and members. So it is changed in place,
 * and copied only where it can't be.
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
      // No getters, but that of the stack.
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

/** Whether it is an array or a plain object, and no part of a client. */
function isData(value: unknown): boolean {
  return Array.isArray(value) ||
    (value as object | undefined)?.constructor === Object;
}
