/**
 * Acquires and releases locks of each kind, for tests in which a server forgets
 * the releases.
 */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, type DistributedLock } from "@dreamer/utils/lock";
import type { OpenClient } from "../redis/clients.ts";
import { until } from "../time/until.ts";

/** Acquires one lock of each kind with each client. The leases are far longer than the test. */
export async function acquireSome(
  all: readonly OpenClient[],
): Promise<DistributedLock[]> {
  const ttl = 600;
  const locks = await Promise.all(all.flatMap(({ client }, i) => [
    acquireLock(client, `tried:${i}`, { ttl }),
    acquireLock(client, `waited:${i}`, { ttl, waitMs: 5_000 }),
    acquireLock(client, `shared:${i}`, { ttl, permits: 2 }),
  ]));
  assertEquals(locks.length, all.length * 3);
  return locks;
}

export async function releaseEach(
  locks: readonly DistributedLock[],
): Promise<void> {
  for (const lock of locks) assert(await lock.release());
}

export async function untilFree(
  server: { command(...args: string[]): Promise<unknown> },
  locks: readonly DistributedLock[],
): Promise<void> {
  const keys = locks.map(({ key }) => key);
  await until(
    "all the locks are free",
    async () => await server.command("EXISTS", ...keys) === 0,
  );
}
