/** Provides locks for unit tests, which need neither a server nor a NestJS application. */

import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";

import { DEFAULT_LOCK_NAME } from "./inject.ts";

const fakeLocks = new Map<string, RedisMutex>();

/**
 * Replaces the lock `name` in unit tests that create their objects with `new`, or mock the lock
 * with `useMocker()`. From then on, the {@linkcode WithLock} methods of those objects run under the
 * returned lock. Without this call, those methods reject, because NestJS has not injected a working
 * lock.
 *
 * The lock is in memory, and behaves like a real one. Each call creates a new lock on which nothing
 * is held.
 *
 * @param name The name that the lock is registered under. Default: `root`.
 * @returns The lock. Pass it to constructors or `overrideProvider()`, or use it to hold a resource
 * that the test should find taken.
 *
 * @example
 * ```ts
 * import { LockNotAcquiredError, useFakeLock, WithLock } from "@dreamer/lock-nest";
 * import { assertRejects } from "@std/assert";
 *
 * class Accounts {
 *   async withdraw(userId: string): Promise<string> {
 *     return `done for ${userId}`;
 *   }
 * }
 * // With decorator syntax: @WithLock("redis", (userId) => [["withdraw", userId]])
 * const method = Object.getOwnPropertyDescriptor(Accounts.prototype, "withdraw")!;
 * WithLock("redis", (userId: string) => [["withdraw", userId]])(
 *   Accounts.prototype,
 *   "withdraw",
 *   method,
 * );
 * Object.defineProperty(Accounts.prototype, "withdraw", method);
 *
 * const lock = useFakeLock("redis");
 * await new Accounts().withdraw("ann");
 *
 * await lock.lock("withdraw:ann");
 * await assertRejects(() => new Accounts().withdraw("ann"), LockNotAcquiredError);
 * ```
 */
export function useFakeLock(name: string = DEFAULT_LOCK_NAME): RedisMutex {
  const lock = new RedisMutex({ client: memory() });
  fakeLocks.set(name, lock);
  return lock;
}

/** Returns the lock that `useFakeLock(name)` created last, if a test has called it. */
export function findFakeLock(name: string): RedisMutex | undefined {
  return fakeLocks.get(name);
}
