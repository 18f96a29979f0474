/** The parameter by which a method learns about the lock that it runs under. */

/**
 * The lock that a method runs under, for a parameter with {@linkcode HeldLock}. In a unit
 * test, any object with these members will do.
 */
export interface HeldLock {
  /** Aborts when the lock is lost. If its lease runs out, that is before others can have it. */
  readonly signal: AbortSignal;
  /**
   * The fencing token, with the option `fencing` of {@linkcode WithLock}: greater than that
   * of every earlier holder.
   */
  readonly fencingToken?: number | undefined;
}

type Method = string | symbol;

/** The index of the parameter, by the prototype and the name of the method. */
const parameters = new WeakMap<object, Map<Method, number>>();

/**
 * Marks the parameter of a method that gets the held lock, if the method runs under
 * {@linkcode WithLock} or {@linkcode OncePerTick}. Declare it as optional, so that callers
 * can leave it out.
 *
 * @returns The decorator.
 * @throws {TypeError} It is not used in a method.
 *
 * @example
 * ```ts
 * import { HeldLock } from "@dreamer/lock-nest";
 *
 * // async withdraw(userId: string, @HeldLock() lock?: HeldLock)
 * class Accounts {
 *   async withdraw(userId: string, lock?: HeldLock): Promise<void> {
 *     await fetch(`data:,${userId}`, { signal: lock?.signal ?? null });
 *   }
 * }
 * HeldLock()(Accounts.prototype, "withdraw", 1);
 * ```
 */
export function HeldLock(): ParameterDecorator {
  return (target, method, index) => {
    if (method === undefined) {
      throw new TypeError(
        "Cannot pass the held lock to a constructor: HeldLock() is for methods",
      );
    }
    let indexes = parameters.get(target);
    if (indexes === undefined) parameters.set(target, indexes = new Map());
    indexes.set(method, index);
  };
}

/** The arguments for `method` of `target`, with `lock` if it has a parameter for it. */
export function withHeldLock(
  target: object,
  method: Method,
  args: readonly unknown[],
  lock: HeldLock,
): unknown[] {
  const all = [...args];
  const index = parameters.get(target)?.get(method);
  if (index !== undefined) all[index] = lock;
  return all;
}
