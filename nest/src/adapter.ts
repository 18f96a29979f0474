/** The adapter that creates the locks of an application. */

import { hostname } from "node:os";
import process from "node:process";

import {
  RedisMutex,
  type RedisMutexLockOptions,
} from "@dreamer/utils/lock/redis-mutex";

/**
 * Creates a {@linkcode RedisMutex}. Pass this function as the `adapter` of
 * `DistributedLockModule.register()`. By default, the `label` of its locks is the host name and
 * process ID, such as `web-3 pid 4711`, which `lock-cli ls` and `inspectLock()` show.
 *
 * @param options The options of {@linkcode RedisMutex}.
 * @returns The mutex.
 * @throws {TypeError | RangeError} An option is invalid.
 *
 * @example
 * ```ts
 * import { memory, redisMutexLockAdapter } from "@dreamer/lock-nest";
 * import { inspectLock } from "@dreamer/utils/lock";
 *
 * const client = memory();
 * const mutex = redisMutexLockAdapter({ client, lockPrefix: "app" });
 * await mutex.withLock("report", async () => {
 *   const { label } = await inspectLock(client, "app:lock-report");
 *   if (!label?.includes(" pid ")) throw new Error(label);
 * });
 * ```
 */
export function redisMutexLockAdapter(
  options: RedisMutexLockOptions,
): RedisMutex {
  const label = `${hostname()} pid ${process.pid}`;
  return new RedisMutex({ label, ...options });
}
