/**
 * A process is paused, or its event loop is blocked, for longer than its lease.
 * Others get the lock, and the process never claims to hold it afterwards.
 */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  type LockTarget,
} from "@dreamer/utils/lock";
import { untilNotifiable } from "../support/notifiable.ts";
import { clients } from "../support/redis/clients.ts";
import { concurrently } from "../support/concurrently.ts";
import type { Script } from "../support/processes/process.ts";
import {
  served,
  startWaiting,
  untilGone,
  untilOwnerChanges,
  waitInProcess,
} from "../support/redis/queue_scene.ts";
import { type RedisServer, startRedis } from "../support/redis/server.ts";
import { spawnSleeper } from "../support/processes/sleeper_process.ts";
import { until } from "../support/time/until.ts";

/** Every way to check a lock. Each must notice the loss if it is the first check after a pause. */
const CHECKS = [
  ...["isAcquired", "remainingMs", "assertHeld"],
  ...["aborted", "reason", "throwIfAborted"],
];

/**
 * The lease of a process that is paused. It has to pass in real time, because the process must find
 * out from its own clock. Until the pause, it has to survive a busy machine.
 */
const TTL = 12;

/** The options of a waiter that has to outwait such a lease. */
const PATIENT = { waitMs: 100_000 };

/** Retries until it acquires the lock. */
async function acquireSoon(
  on: LockTarget,
  key: string,
): Promise<DistributedLock> {
  let lock: DistributedLock | null = null;
  await until(`${key} is acquired`, async () => {
    lock = await acquireLock(on, key, { ttl: 600, throwOnFail: false });
    return lock;
  });
  return lock!;
}

/** Checks that the former holder fails with LockLostError, and doesn't affect the next holder. */
async function endsAlone(
  server: RedisServer,
  sleeper: Script,
  check: string,
  next: DistributedLock,
) {
  const { name, reason } = await sleeper.next(`ended, ${check}`);
  assertEquals([name, reason], ["LockLostError", "expired"]);
  assertEquals(await sleeper.exited, { code: 0, signal: null });
  assertEquals(sleeper.stderr, "", "the process printed an error");
  assertEquals(await server.command("GET", next.key), next.owner);
  next.assertHeld();
  assertEquals(await next.release(), true);
}

concurrently(({ test, queueTest }) => {
  for (const kind of clients) {
    if (kind.name !== "ioredis" && kind.name !== "redis") continue;

    test(
      `${kind.name}: a paused holder finds its lock lost, however it checks`,
      async () => {
        await using server = await startRedis();
        await using opened = await kind.open(server.url);
        const key = `stall:${kind.name}:stopped`;
        await using sleeper = spawnSleeper(
          ...["watch", kind, server, key, TTL, ...CHECKS] as const,
        );
        for (const check of CHECKS) await sleeper.next(`held, ${check}`);
        sleeper.kill("SIGSTOP");
        const all = await Promise.all(CHECKS.map(async (check) => {
          const next = await acquireSoon(opened.client, `${key}:${check}`);
          return { check, next, acquiredAt: Date.now() };
        }));
        sleeper.kill("SIGCONT");
        for (const { check, next, acquiredAt } of all) {
          const { lastHeld, stillHeld, reason } = await sleeper.next(
            `lost, ${check}`,
          );
          assert(Number(lastHeld) <= acquiredAt, `${check}: two holders`);
          assertEquals([stillHeld, reason], [[], "expired"]);
          await endsAlone(server, sleeper, check, next);
        }
      },
    );

    test(`${kind.name}: a holder whose event loop was blocked finds its lock lost`, async () => {
      await using server = await startRedis();
      await using opened = await kind.open(server.url);
      await Promise.all(["isAcquired", "aborted"].map(async (check) => {
        const key = `stall:${kind.name}:blocked`;
        await using sleeper = spawnSleeper(
          "block",
          kind,
          server,
          key,
          TTL,
          check,
        );
        const { isAcquired, loss } = await sleeper.next("blocked");
        // A stall of the machine for two thirds of the lease has this effect too.
        assertEquals(isAcquired, true, `the lock was not renewed: ${loss}`);
        const next = await acquireSoon(opened.client, `${key}:${check}`);
        sleeper.send("go on");
        const { stillHeld, reason } = await sleeper.next(`lost, ${check}`);
        assertEquals([stillHeld, reason], [[], "expired"]);
        await endsAlone(server, sleeper, check, next);
      }));
    });
  }

  queueTest(
    "a waiter that was paused ignores its expired grant and queues again",
    async (scene) => {
      const { server, key } = scene;
      const [on, script] = await Promise.all([scene.open(), scene.spawn()]);
      const holder = await acquireLock(on, key);
      waitInProcess(script, key, { ...PATIENT, ttl: TTL });
      await untilNotifiable(server, key, 1);
      const next = startWaiting(on, key, PATIENT);
      await untilNotifiable(server, key, 2);
      script.kill("SIGSTOP");
      await holder.release();
      // The paused waiter is granted the lock, and blocks it for one lease.
      await untilOwnerChanges(server, key, await server.command("GET", key));
      const lock = await served(next);
      script.kill("SIGCONT");
      // The resumed waiter queues again, and ignores the expired grant.
      await untilNotifiable(server, key, 1);
      lock.assertHeld();
      const releasedAt = Date.now();
      assert(await lock.release());
      const { at } = await script.next("held");
      assert(Number(at) >= releasedAt, "two holders");
      script.send({ do: "release", id: "it" });
      assertEquals((await script.next("released")).freed, true);
      await untilGone(server, key);
    },
  );

  queueTest(
    "a paused holder and the next waiter never hold the lock together",
    async (scene) => {
      const { server, key } = scene;
      const [on, script] = await Promise.all([scene.open(), scene.spawn()]);
      const first = await acquireLock(on, key);
      waitInProcess(script, key, { ttl: TTL, autoExtend: true });
      await untilNotifiable(server, key, 1);
      await first.release();
      // The process gets the lock through the queue.
      await script.next("held");
      const owner = await server.command("GET", key);
      const next = startWaiting(on, key, PATIENT);
      await untilNotifiable(server, key, 1);
      script.kill("SIGSTOP");
      await untilOwnerChanges(server, key, owner);
      const lock = await served(next);
      const acquiredAt = Date.now();
      script.kill("SIGCONT");
      const { lastHeld } = await script.next("lost");
      assert(Number(lastHeld) <= acquiredAt, "two holders");
      lock.assertHeld();
      assert(await server.command("GET", key) !== owner);
      assert(await lock.release());
      await untilGone(server, key);
    },
  );
});
