/**
 * The connection for notifications breaks or stalls. Waiters keep their
 * positions and are served.
 */
import { assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import { acquireLock, type LockTarget, withLock } from "@dreamer/utils/lock";
import { subscriptionFaults } from "../../api/contracts/subscription_faults.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import { clients } from "../../support/redis/clients.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

subscriptionFaults(clients.filter(({ isNotified }) => isNotified));

/** Longer than a subscription can be down before its waiters start to poll. */
const AWAY_MS = 500;

test(
  "a waiter keeps its position if its subscription reconnects before its commands",
  async () => {
    await using server = await startRedis();
    await using commands = await startProxy(server.port);
    await using subscriptions = await startProxy(server.port);
    const opened = [server, commands, server].map(({ url }) => new Redis(url));
    const [holder, first, second] = opened;
    const duplicate = first.duplicate.bind(first);
    first.duplicate = (options) =>
      duplicate({ ...options, port: subscriptions.port });
    try {
      const order: string[] = [];
      const options = { ttl: 60, waitMs: 30_000, localTurns: 0 } as const;
      const lock = await acquireLock(holder, "k", options);
      const wait = async (name: string, on: LockTarget, position: number) => {
        const waiting = acquireLock(on, "k", options).then(async (lock) => {
          order.push(name);
          await lock.release();
        });
        waiting.catch(() => {});
        await untilNotifiable(server, "k", position);
        return { waiting };
      };
      const all = [
        await wait("first", first, 1),
        await wait("second", second, 2),
      ];
      commands.hold(true);
      subscriptions.refuse(true);
      subscriptions.cut();
      await new Promise((go) => setTimeout(go, AWAY_MS));
      subscriptions.refuse(false);
      await until("both waiters can be notified", async () => {
        const channels = await server.command("PUBSUB", "CHANNELS", "lock:*");
        return (channels as unknown[]).length === 2;
      });
      // Give the library time to notice that the subscription is back.
      await new Promise((go) => setTimeout(go, AWAY_MS));
      await lock.release();
      commands.hold(false);
      await Promise.all(all.map(({ waiting }) => waiting));
      assertEquals(order, ["first", "second"]);
    } finally {
      for (const client of opened) client.disconnect();
    }
  },
  { allowTimers: "the subscription outlives its last waiter by a second" },
);

test("a waiter keeps its position while its client subscribes again after a reconnect", async () => {
  await using server = await startRedis();
  await using commands = await startProxy(server.port);
  await using subscriptions = await startProxy(server.port);
  const opened = [server, commands, server].map(({ url }) => new Redis(url));
  const [holder, first, second] = opened;
  const duplicate = first.duplicate.bind(first);
  first.duplicate = (options) => duplicate({ ...options, port: server.port });
  const order: string[] = [];
  const options = { ttl: 60, waitMs: 30_000 };
  const wait = (name: string, on: LockTarget) =>
    withLock(on, "k", () => void order.push(name), options);
  try {
    const lock = await acquireLock(holder, "k", { ttl: 60 });
    const waiting = [wait("first", first)];
    await untilNotifiable(server, "k", 1);
    waiting.push(wait("second", second));
    await untilNotifiable(server, "k", 2);
    // The new subscription hangs, and the client can't tell the server that it now polls.
    first.duplicate = (options) => {
      commands.hold(true);
      subscriptions.hold(true);
      return duplicate({ ...options, port: subscriptions.port });
    };
    commands.cut();
    await until("it subscribes again", () => subscriptions.connections > 0);
    await lock.release();
    commands.hold(false);
    subscriptions.hold(false);
    await Promise.all(waiting);
    assertEquals(order, ["first", "second"]);
  } finally {
    for (const client of opened) client.disconnect();
  }
});
