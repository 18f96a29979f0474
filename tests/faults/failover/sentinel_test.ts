/**
 * Sentinel promotes a replica. The locks and waiters that the replica has are
 * kept, and the holders of other locks learn of their loss.
 */
import { assert, assertEquals, assertInstanceOf } from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  LockBackendError,
  LockLostError,
  type LockOptions,
} from "@dreamer/utils/lock";
import { concurrently } from "../../support/concurrently.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import {
  acquireSome,
  releaseEach,
  untilFree,
} from "../../support/scenarios/lock_samples.ts";
import { startWaiting, untilGone } from "../../support/redis/queue_scene.ts";
import { GROUP, startGroup } from "../../support/redis/sentinel.ts";
import type { RedisServer } from "../../support/redis/server.ts";
import { sentinelClients } from "../../support/redis/sentinel_clients.ts";
import { until } from "../../support/time/until.ts";

/** Long enough that Sentinel doesn't mistake a busy primary for a dead one. */
const DOWN_AFTER_MS = 3_000;
/** The wait has to outlast the failover, which Sentinel postpones by 30 s if it was stalled. */
const FENCED: LockOptions = { ttl: 600, waitMs: 120_000, fencing: true };

function untilQueueHas(server: RedisServer, key: string, count: number) {
  return until(
    `${count} waiters are queued`,
    async () => await server.command("ZCARD", `{${key}}:line`) === count,
  );
}

/**
 * Waits until the server can notify `count` waiters, because a release would skip any other. After a
 * failover, a client may replace its first subscription, so each must have lasted for a second.
 */
async function untilSubscriptionsLast(
  server: RedisServer,
  key: string,
  count: number,
) {
  await until(`${count} waiters stay subscribed`, async () => {
    await untilNotifiable(server, key, count);
    const queue = await server.command("ZRANGE", `{${key}}:line`, 0, -1);
    const channels = await server.command("PUBSUB", "CHANNELS", "lock:*");
    const isSubscribed = (member: string) =>
      String(channels).includes(/@([0-9a-f]{16})/.exec(member)?.[1] ?? member);
    const list = await server.command("CLIENT", "LIST", "TYPE", "pubsub");
    // The server counts whole seconds, so an age of 1 may be much less than a second.
    const hasNew = / name=(?!sentinel)\S* age=[01] /.test(String(list));
    return (queue as string[]).every(isSubscribed) && !hasNew;
  });
}

/** The regular renewal is due long after the test. */
const LONG_LEASE = { ttl: 600, autoExtend: true };

concurrently(({ test }) => {
  for (const { name, open } of sentinelClients) {
    test(`${name}: replicated locks and waiters survive a killed primary, and the others are reported lost`, async () => {
      await using group = await startGroup(DOWN_AFTER_MS);
      await using closing = new AsyncDisposableStack();
      const on = await Promise.all(
        [1, 2, 3].map(async () => closing.use(await open(group)).client),
      );
      const key = "failover";
      const { primary, replica } = group;
      const holder = await acquireLock(on[0], key, {
        ttl: 60,
        autoExtend: true,
        fencing: true,
      });
      const { signal } = holder;
      const order: number[] = [];
      let token = holder.fencingToken!;
      let inside = 0;
      const all: Promise<DistributedLock>[] = [];
      for (const nth of [0, 1, 2]) {
        const waiting = startWaiting(on[(nth + 1) % 3], key, FENCED);
        waiting.then(() => order.push(nth), () => {});
        all.push(waiting);
        await untilQueueHas(primary, key, nth + 1);
      }
      const other = `${key}:other`;
      const before = await acquireLock(on[1], other, { fencing: true });
      await before.release();
      await group.replicated();

      // The replica misses the next lock and its waiter.
      await group.part();
      const lost = await acquireLock(on[0], other, {
        ttl: 60,
        autoExtend: true,
        fencing: true,
      });
      const lossOf = lost.signal;
      const next = startWaiting(on[1], other, FENCED);
      await untilQueueHas(primary, other, 1);

      await primary.kill();
      // A call that starts during the outage is served too.
      const late = startWaiting(on[0], key, FENCED);
      late.then(() => order.push(3), () => {});
      await group.promoted();

      // The holder learns of the loss once its client has found the new primary.
      const extend = () =>
        lost.extend().then(() => undefined, (error) => error);
      let error = await extend();
      while (error instanceof LockBackendError) error = await extend();
      assertInstanceOf(error, LockLostError);
      assert(/^(deleted|taken)$/.test(error.reason), error.reason);
      assert(lossOf.aborted);
      const served = await next;
      assert(
        served.fencingToken! > lost.fencingToken!,
        "the fencing token did not increase",
      );
      assertEquals(await lost.release(), false);
      served.assertHeld();
      // A client that has just switched servers may resend this release, so ignore its result.
      await served.release();

      await holder.extend();
      assert(!signal.aborted);
      await untilSubscriptionsLast(replica, key, 4);
      assertEquals(order, []);
      const ended = Promise.all([...all, late].map(async (waiting) => {
        const lock = await waiting;
        assert(
          lock.fencingToken! > token,
          "the fencing token did not increase",
        );
        token = lock.fencingToken!;
        assertEquals(++inside, 1, "two holders");
        await new Promise((go) => setTimeout(go, 5));
        lock.assertHeld();
        inside--;
        assertEquals(await lock.release(), true);
      }));
      assertEquals(await holder.release(), true);
      await ended;
      assertEquals(order, [0, 1, 2, 3]);
      await untilGone(replica, key);
      await untilGone(replica, other);
    });
  }

  for (const { name, open } of sentinelClients) {
    test(`${name}: a holder learns of its loss at a failover, and at a later reconnect`, async () => {
      await using group = await startGroup();
      await using it = await open(group);
      const later = await acquireLock(it.client, "later", LONG_LEASE);
      await group.replicated();
      await group.part();
      const first = await acquireLock(it.client, "first", LONG_LEASE);
      await group.sentinel.command("SENTINEL", "FAILOVER", GROUP);
      await group.promoted();
      await group.primary.kill();
      await until("the first lock is lost", () => first.signal.aborted);
      // Sentinel's later messages may cause another renewal after a second. A renewal leaves 594 s.
      await until(
        "the other lock has not been renewed for 3 s",
        () => later.remainingMs < 591_000,
      );
      assert(later.isAcquired());
      await group.replica.command("DEL", "later");
      await group.replica.command("CLIENT", "KILL", "TYPE", "normal");
      await until("the other lock is lost", () => later.signal.aborted);
      for (const lock of [first, later]) {
        assertEquals(await lock.release(), false);
      }
    });
  }

  test("locks whose release the new primary missed are released again", async () => {
    await using group = await startGroup();
    const all = await Promise.all(
      sentinelClients.map(({ open }) => open(group)),
    );
    try {
      const locks = await acquireSome(all);
      await group.replicated();
      await group.part();
      await releaseEach(locks);
      await group.sentinel.command("SENTINEL", "FAILOVER", GROUP);
      await until("Sentinel names the new primary", async () => {
        const query = ["GET-MASTER-ADDR-BY-NAME", GROUP];
        const address = await group.sentinel.command("SENTINEL", ...query);
        return String(address).endsWith(`,${group.replica.port}`);
      });
      // Sentinel itself would disconnect the clients only a few seconds later.
      await group.primary.command("CLIENT", "KILL", "TYPE", "normal");
      await untilFree(group.replica, locks);
    } finally {
      await Promise.all(all.map((it) => it.close()));
    }
  });
});
