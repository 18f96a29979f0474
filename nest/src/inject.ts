/** Defines the injection tokens of locks, and the decorator that injects a lock. */

import { Inject } from "@nestjs/common";

import { addInjected, addRequested, type InjectionSite } from "./missing.ts";

/** The name of a lock that is registered without one. */
export const ROOT = "root";

/**
 * Returns the injection token of a lock, for `app.get()`, factories, and `overrideProvider()` in
 * tests.
 *
 * @param name The name that the lock is registered under. Default: `root`.
 * @returns The token.
 *
 * @example
 * ```ts
 * import { getLockToken } from "@dreamer/lock-nest";
 * import { assertNotEquals } from "@std/assert";
 *
 * const provider = {
 *   provide: "REPORTS",
 *   useFactory: (lock: unknown) => ({ lock }),
 *   inject: [getLockToken("redis")],
 * };
 * assertNotEquals(provider.inject[0], getLockToken());
 * ```
 */
export function getLockToken(name: string = ROOT): string {
  addRequested(name);
  return tokenOf(name);
}

/** Returns a lock's token for internal use. Unlike `getLockToken()`, it doesn't record the name. */
export function tokenOf(name: string): string {
  return `@trellisorg/distributed-lock:${name}DistributedLock:token`;
}

/**
 * Injects a lock into a constructor parameter or a property.
 *
 * @param name The name that the lock is registered under. Default: `root`.
 * @returns The decorator.
 *
 * @example
 * ```ts
 * import { InjectLock } from "@dreamer/lock-nest";
 *
 * // constructor(@InjectLock("redis") private readonly lock: DistributedLock)
 * class MyService {
 *   constructor(readonly lock: unknown) {}
 * }
 * InjectLock("redis")(MyService, undefined, 0);
 * ```
 */
export function InjectLock(
  name: string = ROOT,
): ParameterDecorator & PropertyDecorator {
  const token = tokenOf(name);
  const inject = Inject(token) as (...site: InjectionSite) => void;
  return (...site: unknown[]) => {
    const [target, key, index] = site as unknown as InjectionSite;
    addInjected(name, token, [target, key, index]);
    inject(target, key, index);
  };
}
