/**
 * On Redis, our locks and any other `SET … NX` lock on the same key exclude each other. The tests
 * use the real packages.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertNotEquals,
  assertRejects,
} from "@std/assert";
import { Redis } from "ioredis";
import { randomUUID } from "node:crypto";
import { Mutex } from "redis-semaphore";
import Redlock, { ExecutionError } from "redlock";

import {
  acquireLock,
  LockLostError,
  LockNotAcquiredError,
} from "@dreamer/utils/lock";
import { runtimeClients } from "../../support/redis/clients.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

/** The client that all the other libraries use. */
let redis: Redis;

const server = useRedis({
  setUp() {
    redis = new Redis(server.url);
  },
  tearDown: () => redis.disconnect(),
});

/** Releases the other library's lock, if it is still held. */
type Release = () => Promise<unknown>;

/** Another library's lock. */
interface Peer {
  name: string;
  /** Returns the Redis key that the library uses for the lock `name`. */
  keyOf(name: string): string;
  /** Makes one attempt, and returns null if the lock is taken. */
  acquire(name: string, ms: number): Promise<Release | null>;
}

const peers: Peer[] = [
  {
    name: "redlock",
    keyOf: (name) => name,
    async acquire(name, ms) {
      const theirs = new Redlock([redis], { retryCount: 0 });
      try {
        const lock = await theirs.acquire([name], ms);
        return () => lock.release().catch(allow(ExecutionError));
      } catch (error) {
        return allow(ExecutionError)(error);
      }
    },
  },
  {
    name: "redis-semaphore",
    keyOf: (name) => `mutex:${name}`,
    async acquire(name, ms) {
      const theirs = new Mutex(redis, name, {
        lockTimeout: ms,
        refreshInterval: 0,
        acquireAttemptsLimit: 1,
      });
      return await theirs.tryAcquire() ? () => theirs.release() : null;
    },
  },
  {
    name: "SET NX PX by hand",
    keyOf: (name) => name,
    async acquire(name, ms) {
      const value = randomUUID();
      const reply = await redis.set(name, value, "PX", ms, "NX");
      const mine = `return redis.call("GET", KEYS[1]) == ARGV[1]
        and redis.call("DEL", KEYS[1])`;
      return reply && (() => redis.eval(mine, 1, name, value));
    },
  },
];

/** Returns a handler that turns an error of this class into null, and rethrows any other. */
function allow(kind: new (...args: never[]) => Error) {
  return (error: unknown): null => {
    if (error instanceof kind) return null;
    throw error;
  };
}

let serial = 0;

for (const peer of peers) {
  for (const { name: client, open } of runtimeClients) {
    const couple = `${peer.name} and ours through ${client}`;

    test(`${couple}: each lock excludes the other`, async () => {
      await using it = await open(server.url);
      const name = `interop:${++serial}`;
      const key = peer.keyOf(name);

      const release = await peer.acquire(name, 60_000);
      const taken = await assertRejects(
        () => acquireLock(it.client, key),
        LockNotAcquiredError,
      );
      // Through the minimal client, a refusal doesn't report the remaining lease.
      if (client !== "minimal") {
        const { retryAfterMs = 0 } = taken;
        assert(retryAfterMs > 0 && retryAfterMs <= 60_000, `${retryAfterMs}`);
      }
      await release!();

      const ours = await acquireLock(it.client, key);
      assertEquals(await peer.acquire(name, 60_000), null);
      assert(ours.isAcquired());
      assertEquals(await server.command("GET", key), ours.owner);
      assertEquals(await ours.release(), true);

      const again = await peer.acquire(name, 60_000);
      assertNotEquals(again, null);
      await again!();
      assertEquals(await server.command("DBSIZE"), 0);
    });

    test(`${couple}: their late release leaves our lock alone`, async () => {
      await using it = await open(server.url);
      const name = `interop:${++serial}`;
      const key = peer.keyOf(name);

      const release = await peer.acquire(name, 60_000);
      await server.command("PEXPIRE", key, 0);
      const ours = await acquireLock(it.client, key);
      await release!();
      assertEquals(await server.command("GET", key), ours.owner);
      assertEquals(await ours.release(), true);
      assertEquals(await server.command("DBSIZE"), 0);
    });

    test(`${couple}: our late extension and release leave their lock alone`, async () => {
      await using it = await open(server.url);
      const name = `interop:${++serial}`;
      const key = peer.keyOf(name);

      const ours = await acquireLock(it.client, key);
      await server.command("PEXPIRE", key, 0);
      const release = await peer.acquire(name, 60_000);
      const value = await server.command("GET", key);
      await assertRejects(() => ours.extend(), LockLostError);
      assertFalse(ours.isAcquired());
      assertEquals(await ours.release(), false);
      assertEquals(await server.command("GET", key), value);
      await release!();
      assertEquals(await server.command("DBSIZE"), 0);
    });
  }
}

test("a key without an expiry counts as taken, with no retryAfterMs", async () => {
  for (const { open } of runtimeClients) {
    await using it = await open(server.url);
    await server.command("SET", "interop:for-ever", "locked");
    const taken = await assertRejects(
      () => acquireLock(it.client, "interop:for-ever"),
      LockNotAcquiredError,
    );
    assertEquals(taken.retryAfterMs, undefined);
    assertEquals(await server.command("GET", "interop:for-ever"), "locked");
    await server.command("DEL", "interop:for-ever");
    await (await acquireLock(it.client, "interop:for-ever")).release();
  }
});
