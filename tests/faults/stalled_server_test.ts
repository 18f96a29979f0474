/**
 * The server stops replying, or replies slowly. No handle claims a lock whose
 * lease may have expired meanwhile.
 */
import { assert, assertEquals, assertRejects } from "@std/assert";

import { acquireLock, LockError, redis } from "@dreamer/utils/lock";
import type { IoredisClient } from "../../src/backends/redis/clients/ioredis.ts";
import { clients } from "../support/redis/clients.ts";
import { concurrently } from "../support/concurrently.ts";
import { FakeClock } from "../support/time/fake_clock.ts";
import { type RedisServer, startRedis } from "../support/redis/server.ts";
import { spawnSleeper } from "../support/processes/sleeper_process.ts";
import { test } from "../support/test.ts";
import { until } from "../support/time/until.ts";
import { withClock } from "../support/time/with_clock.ts";

/** Waits until `key` has just been renewed, and returns the milliseconds left of its lease. */
async function renewed({ command }: RedisServer, key: string) {
  let leftMs = Infinity;
  await until("the lease is renewed", async () => {
    const before = leftMs;
    leftMs = Number(await command("PTTL", key));
    return leftMs > before;
  });
  return leftMs;
}

test("acquiring several keys fails if the first expires before the last is granted", async () => {
  await using server = await startRedis();
  await using it = await clients[0].open(server.url);
  const keys = ["s:1", "s:2", "s:3"];
  const clock = new FakeClock();
  let isSlow = false;
  const backend = redis(it.client as IoredisClient, {
    onEvent({ type, key }) {
      // Each step takes more than half of the lease, so the first lease expires after two.
      const isStep = type === "acquired" && key !== keys.at(-1);
      if (isSlow && isStep) clock.stall(350_000);
    },
  });
  const lock = await acquireLock(withClock(backend, clock), keys, { ttl: 600 });
  await lock.release();
  isSlow = true;
  await assertRejects(() => lock.acquire(), LockError);
  assertEquals(lock.isAcquired(), false);
  await until(
    "all the keys are free",
    async () => await server.command("EXISTS", ...keys) === 0,
  );
});

concurrently(({ test }) => {
  for (const kind of clients) {
    if (kind.name !== "ioredis" && kind.name !== "redis") continue;

    test(`${kind.name}: a holder reports the loss before a frozen server would expire its lock`, async () => {
      await using frozen = await startRedis();
      const check = "isAcquired";
      const key = `frozen:${check}`;
      await using sleeper = spawnSleeper(
        ...["keep", kind, frozen, "frozen", 12, check] as const,
      );
      await sleeper.next(`held, ${check}`);
      const leftMs = await renewed(frozen, key);
      // From this moment, the server could grant the lock to someone else.
      const expiresAt = Date.now() + leftMs;
      frozen.freeze();
      const { lastHeld, stillHeld, reason } = await sleeper.next(
        `lost, ${check}`,
      );
      assertEquals([stillHeld, reason], [[], "unreachable"]);
      assert(
        Number(lastHeld) < expiresAt,
        "the lock was reported as held too long",
      );
      // The server is still frozen, so the process has to exit without waiting for a reply.
      assertEquals(await sleeper.exited, { code: 0, signal: null });
      assertEquals(sleeper.stderr, "", "the process printed an error");
      frozen.thaw();
      await until(
        "the lock expires",
        async () => await frozen.command("EXISTS", key) === 0,
      );
    });
  }
});
