/** Applies decorators without the `@` syntax, because the tests run without a build. */

/** A decorator of a method. */
export type MethodDecorator<Method> = (
  target: object,
  name: string,
  method: TypedPropertyDescriptor<Method>,
) => unknown;

/** Decorates a method as the compiler does, starting with the last of `decorators`. */
export function decorate<
  Class extends object,
  Name extends string & keyof Class,
>(
  type: abstract new (...args: never[]) => Class,
  name: Name,
  ...decorators: MethodDecorator<Class[Name]>[]
): void {
  const prototype: object = type.prototype;
  const method = Object.getOwnPropertyDescriptor(prototype, name);
  for (const decorator of decorators.reverse()) {
    decorator(prototype, name, method as TypedPropertyDescriptor<Class[Name]>);
  }
  Object.defineProperty(prototype, name, method!);
}
