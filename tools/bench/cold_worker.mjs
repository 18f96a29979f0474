/**
 * One process that takes one lock, as a serverless function or a cron job does: prints what
 * that cost. Plain JavaScript, so that no compiler is measured.
 *
 *     node cold_worker.mjs NAME URL KEY
 */
import process from "node:process";

const [, , name, url, key] = process.argv;
const TTL_MS = 10_000;

/** Imports a library; gives a function that acquires a lock, or rejects if it is taken. */
const subjects = {
  async ours() {
    const isNode = process.versions.bun === undefined &&
      !("Deno" in globalThis);
    const path = isNode ? "../../dist/esm/mod.js" : "../../mod.ts";
    const { acquireLock } = await import(path);
    return (client) => acquireLock(client, key, { ttl: TTL_MS / 1000 });
  },
  async "redlock 5"() {
    const { default: Redlock } = await import("redlock");
    return (client) =>
      new Redlock([client], { retryCount: 0 }).acquire([key], TTL_MS);
  },
  async "redis-semaphore"() {
    const { Mutex } = await import("redis-semaphore");
    const options = { lockTimeout: TTL_MS, acquireAttemptsLimit: 1 };
    return async (client) => {
      const mutex = new Mutex(client, key, options);
      await mutex.acquire();
      if (!mutex.isAcquired) throw new Error("taken");
    };
  },
};

const before = process.cpuUsage();
const acquire = await subjects[name]();
const { user, system } = process.cpuUsage(before);
const { Redis } = await import("ioredis");
const client = new Redis(url);
// So that the connection is not part of the first lock.
await client.ping();
const startedAt = performance.now();
const isTaken = await acquire(client).then(() => false, () => true);
const endedAt = performance.now();
console.log(JSON.stringify({
  importMs: (user + system) / 1000,
  lockMs: endedAt - startedAt,
  sinceStartMs: endedAt,
  isTaken,
}));
process.exit();
