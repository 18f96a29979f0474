/**
 * `withLock` with `waitMs`, which the guide recommends, and the closest equivalent in each other
 * library. Each of these calls waits for a taken lock, renews it in the background, and releases
 * it even if the callback throws.
 */
import type { LockTarget } from "../../mod.ts";
import { TTL_MS } from "./harness.ts";
import { withLock } from "./ours.ts";
import {
  type Ioredis,
  load,
  type NodeRedis,
  type RedisKitPackage,
  type RedisSemaphorePackage,
  type Redlock5Package,
  type RedlockUniversalPackage,
} from "./packages.ts";

export type Hold = (key: string, during?: () => Promise<void>) => Promise<void>;

const WAIT_MS = 10_000;
/** Some libraries limit the retries instead of the time. They pause for at least 100 ms. */
const RETRIES = WAIT_MS / 100;

const doNothing = (): Promise<void> => Promise.resolve();

/** `withLock` rejects if the lock was lost, so it needs no further check. */
export function oursWithLock(
  client: LockTarget,
  waitMs: number = WAIT_MS,
): Promise<Hold> {
  const options = { ttl: TTL_MS / 1000, waitMs };
  return Promise.resolve((key, during = doNothing) =>
    withLock(client, key, during, options)
  );
}

/** This library has no call that takes a callback. A `Mutex` renews its lock by default. */
export async function redisSemaphoreRenewing(client: Ioredis): Promise<Hold> {
  const { Mutex } = await load<RedisSemaphorePackage>("redis-semaphore");
  const options = { lockTimeout: TTL_MS, acquireTimeout: WAIT_MS };
  return async (key, during = doNothing) => {
    const mutex = new Mutex(client, key, options);
    await mutex.acquire();
    try {
      await during();
    } finally {
      await mutex.release();
    }
  };
}

/** Keeps one lock object for each key, as the library's documentation shows. */
export async function redlockUniversalUsing(
  client: Ioredis,
  performance: "standard" | "lean",
): Promise<Hold> {
  const { createLock, IoredisAdapter } = await load<RedlockUniversalPackage>(
    "redlock-universal",
  );
  const adapter = new IoredisAdapter(client);
  const options = { adapter, ttl: TTL_MS, retryAttempts: RETRIES, performance };
  const locks = new Map<string, ReturnType<typeof createLock>>();
  return (key, during = doNothing) => {
    if (!locks.has(key)) locks.set(key, createLock({ ...options, key }));
    return locks.get(key)!.using(during);
  };
}

export async function redlock5Using(client: Ioredis): Promise<Hold> {
  const { default: Redlock } = await load<Redlock5Package>("redlock");
  const redlock = new Redlock([client], { retryCount: RETRIES });
  return (key, during = doNothing) => redlock.using([key], TTL_MS, during);
}

export async function redisKitWithLock(client: NodeRedis): Promise<Hold> {
  const { Redlock } = await load<RedisKitPackage>("@redis-kit/lock");
  const redlock = new Redlock([client], { maxRetryAttempts: RETRIES });
  // Without a threshold, the library doesn't renew the lock.
  const options = { extensionThresholdMs: 1_000 };
  return (key, during = doNothing) =>
    redlock.withLock(key, TTL_MS, during, options);
}
