/**
 * Removes passwords, URLs and owners from the errors of clients. Some carry the whole
 * command that failed, such as AUTH with its password, and loggers print causes.
 */

/** What follows in a message is the command. */
const COMMAND = /, (?:with args beginning with|command was): .*/gs;
/** The parameters of a statement, as PostgreSQL repeats them or as they stand in it. */
const PARAMETERS = /(?<=\$1 = ').*|(?<=decode\(')[0-9a-f]+/gs;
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
    return value.replace(COMMAND, "").replace(PARAMETERS, "…")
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
 * Replaces `secret` wherever it stands in `error`. For errors that the caller has to get as
 * they are, as it tells them by their class and members.
 */
export function hideIn(error: unknown, secret: string): void {
  const seen = new Set<unknown>([error]);
  // A set is iterated in the order in which it grows.
  for (const object of seen) {
    if (typeof object !== "object" || object === null) continue;
    for (const name of Object.getOwnPropertyNames(object)) {
      // No getters, but that of the stack.
      const { value = name === "stack" ? (object as Error).stack : undefined } =
        Object.getOwnPropertyDescriptor(object, name)!;
      if (typeof value === "string" && value.includes(secret)) {
        Reflect.set(object, name, value.replaceAll(secret, "…"));
      } else if (isError(value) || isData(value)) seen.add(value);
    }
  }
}

/** Whether it is an array or a plain object, and no part of a client. */
function isData(value: unknown): boolean {
  return Array.isArray(value) || Object(value).constructor === Object;
}
