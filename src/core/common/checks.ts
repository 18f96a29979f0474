/** Checks of arguments, with the errors of bad ones. */

/** A value as an error message shows it: short, and without the content of objects. */
function show(value: unknown): string {
  if (typeof value === "string") {
    return JSON.stringify(value.length > 80 ? `${value.slice(0, 80)}…` : value);
  }
  if (typeof value === "object" && value !== null) return kindOf(value);
  if (typeof value === "bigint") return `${value}n`;
  if (typeof value !== "function") return String(value);
  return isClass(value) ? "a class" : "a function";
}

/** A key as messages show it: at most its first 200 characters. */
export function shortKey(key: string): string {
  if (key.length <= 200) return key;
  // Not between the halves of a surrogate pair.
  return `${key.slice(0, 200).replace(/\p{Surrogate}$/u, "")}…`;
}

/** The start of a message about `action`, which may name a key in quotation marks. */
export function cannot(action: string): string {
  return `Cannot ${action.replace(/(?<=").*(?=")/s, shortKey)}`;
}

/** Whether `value` is a class. */
export function isClass(value: object): boolean {
  return /^class\b/.test(Function.prototype.toString.call(value));
}

/** What kind of thing `value` is, without showing it. */
export function kindOf(value: unknown): string {
  if (value === null || value === undefined) return String(value);
  // As of a variable of the environment that is missing.
  if (value === "") return "an empty string";
  if (Array.isArray(value)) return "an array";
  if (typeof value === "function" && isClass(value)) return "a class";
  if (typeof value !== "object") return `a ${typeof value}`;
  const name = value.constructor?.name;
  return name && name !== "Object" ? `an object (${name})` : "an object";
}

const wrongTypes = new WeakSet<object>();

/** Whether `error` was thrown by `wrongType()`. */
export function isWrongType(error: unknown): error is TypeError {
  return error instanceof TypeError && wrongTypes.has(error);
}

/** Throws for an argument of the wrong type: `Cannot <action>: <rule>, got <value>`. */
export function wrongType(
  action: string,
  rule: string,
  value: unknown,
  shown: string = show(value),
): never {
  const error = new TypeError(`${cannot(action)}: ${rule}, got ${shown}`);
  wrongTypes.add(error);
  throw error;
}

/** Throws for an argument of the right type with a bad value, in the same words. */
export function outOfRange(
  action: string,
  rule: string,
  value: unknown,
  shown: string = show(value),
): never {
  throw new RangeError(`${cannot(action)}: ${rule}, got ${shown}`);
}

/** Throws unless `options` is an object, with no other names than those in `names`. */
export function checkOptions(
  action: string,
  options: unknown,
  names?: ReadonlySet<string>,
): void {
  if (
    typeof options !== "object" || options === null ||
    Array.isArray(options) || options instanceof Promise ||
    options instanceof Map
  ) {
    // Its kind only: a URL in the wrong place has a password in it.
    wrongType(action, "options must be an object", options, kindOf(options));
  }
  // Inherited names too, as defaults may be misspelt.
  for (const name in options) {
    if (names === undefined || names.has(name)) continue;
    const known = [...names].join(", ");
    const why = `unknown option ${show(name)}; expected one of ${known}`;
    throw new TypeError(`${cannot(action)}: ${why}`);
  }
}

/** Throws unless `value` is a string. Pass `shown` if the value may be a secret. */
export function checkString(
  action: string,
  name: string,
  value: unknown,
  shown?: string,
): asserts value is string {
  if (typeof value !== "string") {
    wrongType(action, `${name} must be a string`, value, shown);
  }
}

/** The rules for numbers, by their words in the message. */
const RULES = {
  "at least 0": (value: number) => value >= 0,
  "at least 1": (value: number) => value >= 1,
  "greater than 0": (value: number) => value > 0,
  "a whole number of at least 0": (value: number) =>
    Number.isSafeInteger(value) && value >= 0,
  "a whole number of at least 1": (value: number) =>
    Number.isSafeInteger(value) && value >= 1,
};

/** Throws if the option is given and is no number, or breaks the rule `must`. */
export function checkNumber(
  action: string,
  name: string,
  value: unknown,
  must: keyof typeof RULES,
): asserts value is number | undefined {
  if (value === undefined) return;
  if (typeof value !== "number") {
    wrongType(action, `${name} must be a number`, value);
  }
  if (!RULES[must](value)) {
    outOfRange(action, `${name} must be ${must}`, value);
  }
}

/** Throws unless `value` is a boolean. */
export function checkBoolean(
  action: string,
  name: string,
  value: unknown,
): asserts value is boolean {
  if (typeof value !== "boolean") {
    wrongType(action, `${name} must be a boolean`, value);
  }
}

/** Throws unless `key` is a text that can be a key. */
export function checkKey(
  action: string,
  key: unknown,
  name = "key",
): asserts key is string {
  checkString(action, name, key);
  if (key === "") outOfRange(action, `${name} must not be empty`, key);
  checkText(action, key, name);
}

/** Matches half of a surrogate pair, as in a text that was cut inside an emoji. */
const HALF_PAIR = /\p{Surrogate}/u;

/**
 * Throws for a text that would change on its way to the server: all halves of
 * surrogate pairs are sent as the same character, so two keys could become one.
 *
 * @param shown The value as a message shows it, if it may be a secret.
 */
export function checkText(
  action: string,
  text: string,
  name: string,
  shown?: string,
): void {
  if (!HALF_PAIR.test(text)) return;
  const rule = `${name} must not contain half of a surrogate pair`;
  outOfRange(action, rule, text, shown);
}
