/**
 * Converts a held lock, and the error for a taken lock, to the forms that
 * `@trellisorg/distributed-lock` uses.
 */

import { formatKeyList } from "../../../core/common/checks.ts";
import {
  LockError,
  LockLostError,
  LockNotAcquiredError,
} from "../../../core/common/errors.ts";
import type { DistributedLock } from "../../../api/distributed_lock.ts";
import { releaseWithoutWarning } from "../lock_operations.ts";
import type { LockReturnValue } from "./distributed_lock.ts";

/**
 * The error for a taken lock. Its name is `LOCKED`, or `PARTIAL_LOCK` if `checkLock()` found only
 * some of the resources taken.
 *
 * @example
 * ```ts
 * import { LockError, RedisMutex } from "@dreamer/utils/lock/redis-mutex";
 * import { memory } from "@dreamer/utils/lock/memory";
 * import { assertEquals, assertInstanceOf } from "@std/assert";
 *
 * const mutex = new RedisMutex({ client: memory() });
 * await mutex.lock("a");
 * const error = await mutex.checkLock(["a", "b"]).catch((error) => error);
 * assertInstanceOf(error, LockError);
 * assertEquals(error.name, "PARTIAL_LOCK");
 * ```
 */
export class LockedError extends LockNotAcquiredError {
  /** `LOCKED` if the lock is taken, or `PARTIAL_LOCK` if only some of its resources are. */
  override readonly name: "LOCKED" | "PARTIAL_LOCK";

  /**
   * Creates the error. `key` is the taken key, or the first of several. The remaining parameters
   * are those of `LockNotAcquiredError`.
   */
  constructor(
    name: "LOCKED" | "PARTIAL_LOCK",
    resources: readonly string[],
    key: string,
    retryAfterMs?: number,
    place?: number,
    isHeldHere?: boolean,
    cause?: unknown,
  ) {
    // Use the message of `@trellisorg/distributed-lock` even for a single resource, because
    // programs may compare it.
    const list = formatKeyList(resources, ",");
    const message = `One of ${list} is currently acquired by another process.`;
    super(key, message, retryAfterMs, place, isHeldHere, cause);
    this.name = name;
  }
}

/**
 * Creates the object that `RedisMutex.lock()` returns. Its `extend()` returns a new such object for
 * the same `lock`.
 */
export function toLockReturnValue(
  lock: DistributedLock,
  resources: readonly string[],
): LockReturnValue {
  let isUnlocked = false;
  let pendingExtension: Promise<void> | undefined;

  async function extendOrReacquire(): Promise<void> {
    if (isUnlocked) {
      const message = `The lock "${lock.key}" is not held: it was unlocked`;
      throw new LockError("LOCK_NOT_HELD", lock.key, message);
    }
    try {
      await lock.extend();
    } catch (error) {
      // A lost lock can also throw `LOCK_NOT_HELD`. That happens if an earlier `extend()` tried to
      // acquire the lock again, got only some of its resources, and released them.
      const isGone = error instanceof LockLostError ||
        (error instanceof LockError && error.code === "LOCK_NOT_HELD");
      if (!isGone) throw error;
      if (await lock.acquire()) return;
      throw new LockedError("LOCKED", resources, lock.key);
    }
  }

  const createReturnValue = (): LockReturnValue => ({
    async unlock() {
      isUnlocked = true;
      // Wait for an extension in progress, because it may acquire the lock again.
      await pendingExtension?.catch(() => {});
      await releaseWithoutWarning(lock);
    },
    async extend() {
      pendingExtension ??= extendOrReacquire().finally(() =>
        pendingExtension = undefined
      );
      await pendingExtension;
      return createReturnValue();
    },
    expiration: Math.floor(Date.now() + lock.remainingMs),
  });
  return createReturnValue();
}

/** Converts the error for a taken lock to a {@linkcode LockedError}. Other errors are unchanged. */
export function toLockedErrorIfTaken(
  error: unknown,
  resources: readonly string[],
): unknown {
  if (!(error instanceof LockNotAcquiredError)) return error;
  const { key, retryAfterMs, place, isHeldHere, cause } = error;
  return new LockedError(
    "LOCKED",
    resources,
    key,
    retryAfterMs,
    place,
    isHeldHere,
    cause,
  );
}
