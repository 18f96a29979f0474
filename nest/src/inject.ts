/** Defines the injection tokens of locks, and the decorator that injects a lock. */

import { Inject } from "@nestjs/common";

import {
  exemptFromMissingLockCheck,
  type InjectionSite,
  recordInjectionSite,
} from "./missing_locks.ts";

/** The name of a lock that is registered without one. */
export const DEFAULT_LOCK_NAME = "root";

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
export function getLockToken(name: string = DEFAULT_LOCK_NAME): string {
  exemptFromMissingLockCheck(name);
  return toLockToken(name);
}

/**
 * Returns a lock's injection token. Unlike `getLockToken()`, it doesn't exempt the lock from the
 * check for locks that are injected but not registered.
 */
export function toLockToken(name: string): string {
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
  name: string = DEFAULT_LOCK_NAME,
): ParameterDecorator & PropertyDecorator {
  const token = toLockToken(name);
  const applyInjectDecorator = Inject(token) as (
    ...site: InjectionSite
  ) => void;
  return (...site: unknown[]) => {
    const [target, key, index] = site as unknown as InjectionSite;
    recordInjectionSite(name, token, [target, key, index]);
    applyInjectDecorator(target, key, index);
  };
}
