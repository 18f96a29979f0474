/** Converts the results of `once()` to JSON, and rejects values that JSON would change. */

import { wrongType } from "../core/common/checks.ts";

/** `T` with `never` for each part that isn't JSON, such as a `Date`, down to `Depth` levels. */
export type JSONPart<T, Depth extends number> = unknown extends T ? T
  : Depth extends 0 ? T
  : T extends string | number | boolean | null | undefined | void ? T
  : T extends bigint | symbol | ((...args: never[]) => unknown) ? never
  : T extends readonly unknown[]
    ? readonly JSONPart<T[number], [0, 0, 1, 2, 3][Depth]>[]
  : Extract<T[keyof T], (...args: never[]) => unknown> extends never
    ? { [Name in keyof T]: JSONPart<T[Name], [0, 0, 1, 2, 3][Depth]> }
  : never;

/**
 * `Argument` if `T` has a part that can't be stored as JSON, and `never` otherwise. `once()` uses
 * it to select an overload. It doesn't affect a `T` that is `unknown` or a type parameter.
 */
export type OnlyUnstorable<T, Argument> = [T] extends [JSONPart<T, 4>] ? never
  : Argument;

/** The type that the result of `once()` gets if it can't be stored as JSON. */
export interface NotStorable {
  /** If you see this in a type error, make your function return plain data. */
  readonly "this result can't be stored as JSON": never;
}

/**
 * Returns `value` as JSON, or an empty string for `undefined`.
 *
 * @param action What the caller is doing, for the error message.
 * @throws {TypeError} A part of `value` would be different after `JSON.parse()`. The message names
 * that part.
 */
export function toJSONText(action: string, value: unknown): string {
  if (value === undefined) return "";
  checkPart(action, "result", value, new Set());
  return JSON.stringify(value);
}

/** Throws unless `value` is a JSON value. `above` has the objects that contain it. */
function checkPart(
  action: string,
  name: string,
  value: unknown,
  above: Set<object>,
): void {
  if (value === null || typeof value === "string") return;
  if (typeof value === "boolean" || Number.isFinite(value)) return;
  const rule = `${name} must be a JSON value`;
  if (typeof value !== "object" || !isPlain(value)) {
    wrongType(action, rule, value);
  }
  if (above.has(value)) wrongType(action, rule, value, "a circular reference");
  above.add(value);
  if (Array.isArray(value)) {
    for (let i = 0; i < value.length; i++) {
      checkPart(action, `${name}[${i}]`, value[i], above);
    }
  } else {
    for (const [key, part] of Object.entries(value)) {
      // JSON omits this property, and reading it later gives `undefined` again.
      if (part === undefined) continue;
      checkPart(action, `${name}.${key}`, part, above);
    }
  }
  above.delete(value);
}

/** Whether `value` is an array or a plain object. This also works across realms. */
function isPlain(value: object): boolean {
  if (Array.isArray(value)) return true;
  const prototype = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}
