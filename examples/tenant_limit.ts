/**
 * An API allows four calls at a time, and one customer uses up all of them. Here each tenant
 * has at most two, and all tenants together four, over all servers.
 *
 *     API_URL=https://… deno run -A examples/tenant_limit.ts ann bob
 *
 * The permits of a server that dies are free again after `ttl`.
 */
import { lockKey, withLock } from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import process from "node:process";

const redis = new Redis(process.env.REDIS_URL ?? "redis://localhost:6379", {
  // After a failover, the connection may stay open at the former primary.
  reconnectOnError: (e) =>
    /\b(READONLY|LOADING|MASTERDOWN) /.test(e.message) && 2,
});

/** Runs `call` as one of two for `tenant`, and of four in all. */
function limited<T>(tenant: string, call: () => Promise<T>): Promise<T> {
  const options = { ttl: 10, waitMs: 60_000 };
  // The narrow limit first: a tenant that waits for it is not in the queue of all others.
  return withLock(
    redis,
    lockKey("api", tenant),
    () => withLock(redis, "lock:api", call, { ...options, permits: 4 }),
    { ...options, permits: 2 },
  );
}

const tenants = process.argv.slice(2);
const calls = tenants.flatMap((tenant) =>
  Array.from({ length: 5 }, () =>
    limited(tenant, async () => {
      const response = await fetch(`${process.env.API_URL}?tenant=${tenant}`);
      console.log(tenant, response.status, await response.text());
    }))
);
await Promise.all(calls);
await redis.quit();
