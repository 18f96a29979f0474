/**
 * The server, a proxy or the client offers no pub/sub. Waiters poll instead and
 * keep their order, and a push-failed event reports it.
 */
import { assert, assertEquals } from "@std/assert";
import type { Redis as Ioredis } from "ioredis";

import {
  acquireLock,
  type CommandFunction,
  type LockEvent,
  redis,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../src/backends/redis/clients/ioredis.ts";
import { untilNotifiable } from "../support/notifiable.ts";
import { clients } from "../support/redis/clients.ts";
import { concurrently } from "../support/concurrently.ts";
import { assertPending } from "../support/pending.ts";
import {
  openIoredis,
  openNodeRedis,
} from "../support/redis/configured_clients.ts";
import { startProxy } from "../support/network/proxy.ts";
import {
  served,
  startWaiting,
  untilGone,
} from "../support/redis/queue_scene.ts";
import { startRedis } from "../support/redis/server.ts";
import { useRedis } from "../support/servers.ts";
import { test, timersLeft } from "../support/test.ts";
import { until } from "../support/time/until.ts";

const server = useRedis();

for (const { name, open, isNotified } of clients) {
  if (isNotified) continue;
  test(`${name}: push-failed reports that the client cannot subscribe`, async () => {
    await using it = await open(server.url);
    const events: LockEvent[] = [];
    const on = redis(it.client as Ioredis, {
      onEvent: (event) => events.push(event),
    });
    const holder = await acquireLock(it.client, "told");
    const next = acquireLock(on, "told", { waitMs: 25_000, label: "patient" });
    await until(
      "push-failed is emitted",
      () =>
        events.some(({ type, key, label }) =>
          type === "push-failed" && key === "told" && label === "patient"
        ),
    );
    await holder.release();
    await (await next).release();
    await until(
      "no key or timer is left",
      async () => await server.command("DBSIZE") === 0 && timersLeft() === 0,
    );
  });
}

/** A refused subscription is retried only every 5 seconds, so the locks have to last long. */
const PATIENT = { ttl: 600, waitMs: 100_000 };

concurrently(({ test, queueTest }) => {
  queueTest(
    "a waiter polls while its permission to subscribe is revoked",
    async (scene) => {
      const { server, key } = scene;
      const permissions = ["on", ">word", "~*", "+@all", "allchannels"];
      await server.command("ACL", "SETUSER", "deaf", ...permissions);
      const url = server.url.replace("//", "//deaf:word@");
      const [client, there] = await Promise.all([
        scene.open(url),
        scene.open(),
      ]);
      const events: LockEvent[] = [];
      const on = redis(client as IoredisClient, {
        onEvent: (event) => events.push(event),
      });
      const holder = await acquireLock(there, key, PATIENT);
      const next = startWaiting(on, key, PATIENT);
      await untilNotifiable(server, key, 1);
      await server.command("ACL", "SETUSER", "deaf", "resetchannels");
      // Servers newer than Redis 6.2.5 have already closed the subscription.
      await server.command("CLIENT", "KILL", "TYPE", "pubsub");
      await until(
        "push-failed is emitted",
        () => events.some(({ type }) => type === "push-failed"),
      );
      await holder.release();
      const lock = await served(next);
      const last = startWaiting(on, key, PATIENT);
      await server.command("ACL", "SETUSER", "deaf", "allchannels");
      await untilNotifiable(server, key, 1);
      await lock.release();
      await (await last).release();
      await untilGone(server, key);
    },
  );

  queueTest(
    "waiters are served in order if SUBSCRIBE is forbidden",
    async (scene) => {
      const { server, key } = scene;
      const permissions = ["on", ">word", "~*", "+@all", "resetchannels"];
      await server.command("ACL", "SETUSER", "deaf", ...permissions);
      const url = server.url.replace("//", "//deaf:word@");
      const client = await scene.open(url);
      const events: LockEvent[] = [];
      const on = redis(client as IoredisClient, {
        onEvent: (event) => events.push(event),
      });
      const holder = await acquireLock(client, key);
      const order: number[] = [];
      const all: Promise<unknown>[] = [];
      for (let i = 0; i < 3; i++) {
        all.push(
          startWaiting(on, key).then(async (lock) => {
            order.push(i);
            assert(await lock.release());
          }),
        );
        await until(
          `${i + 1} polling waiters are queued`,
          async () => await server.command("ZCARD", `{${key}}:line`) === i + 1,
        );
      }
      const failure = () => events.find(({ type }) => type === "push-failed");
      await until("push-failed is emitted", failure);
      const failed = failure()!;
      assertEquals(failed.key, key);
      assert(failed.type === "push-failed");
      assert(failed.error instanceof Error);
      await holder.release();
      await Promise.all(all);
      assertEquals(order, [0, 1, 2]);
      await untilGone(server, key);
    },
  );

  queueTest(
    "a subscribed waiter is served if the holder may not PUBLISH",
    async (scene) => {
      const { server, key } = scene;
      const permissions = ["on", ">word", "~*", "+@all", "resetchannels"];
      await server.command("ACL", "SETUSER", "deaf", ...permissions);
      const url = server.url.replace("//", "//deaf:word@");
      const [deaf, on] = await Promise.all([scene.open(url), scene.open()]);
      const holder = await acquireLock(deaf, key);
      const next = startWaiting(on, key);
      await untilNotifiable(server, key, 1);
      const freed = await holder.release().catch((error) => error);
      const lock = await served(next);
      assert(await lock.release());
      await untilGone(server, key);
      assertEquals(freed, true);
    },
  );

  test("the first waiter polls less often the longer it waits", async () => {
    await using own = await startRedis();
    let polls = 0;
    const send: CommandFunction = (args) => {
      polls++;
      return own.command(...args);
    };
    const holder = await acquireLock(send, "held", PATIENT);
    const next = acquireLock(send, "held", PATIENT);
    const untilPolled = (count: number) =>
      until(`the waiter has polled ${count} times`, async () => {
        await assertPending(next);
        return polls >= count;
      });
    await untilPolled(13);
    const startedAt = performance.now();
    await untilPolled(polls + 10);
    // The interval started at 25 ms. It is now 120 ms, give or take a half.
    const tookMs = performance.now() - startedAt;
    assert(tookMs > 10 * 50, `10 polls in ${tookMs} ms`);
    assertEquals(await holder.release(), true);
    assertEquals(await (await next).release(), true);
  });

  for (const name of ["ioredis", "redis", "redis5", "redis4"] as const) {
    test(
      `${name}: behind a proxy that hangs up on SUBSCRIBE, waiters poll`,
      async () => {
        await using server = await startRedis();
        await using proxy = await startProxy(server.port);
        proxy.hangUpOn(([name]) => /^SUBSCRIBE$/i.test(name));
        const open = name === "ioredis" ? openIoredis : openNodeRedis;
        const it = await open(name as never, proxy.url);
        const holder = await acquireLock(it.client, "proxy");
        const startedAt = performance.now();
        const waiting = acquireLock(it.client, "proxy", { waitMs: 50_000 });
        const polls = () =>
          proxy.requests.filter(([name]) => /^EVAL/i.test(name)).length;
        await until("the waiter polls", () => polls() > 10);
        const connections = () =>
          proxy.requests.filter(([name]) => /^SUBSCRIBE$/i.test(name)).length;
        // The pause between attempts grows to a second, so a slow run has time for more of them.
        const seconds = (performance.now() - startedAt) / 1_000;
        const most = Math.max(10, 6 + seconds);
        assert(connections() <= most, `${connections()} attempts to subscribe`);
        await holder.release();
        await (await waiting).release();
        it.close();
      },
    );
  }
});
