/**
 * Waiters are notified whatever protocol, settings and permissions their client
 * uses.
 */
import { assert, assertEquals, assertMatch } from "@std/assert";

import { acquireLock, type LockEvent, redis } from "@dreamer/utils/lock";
import { tryAttachRedisAdapter } from "../../../src/backends/redis/clients/detect.ts";
import { clients } from "../../support/redis/clients.ts";
import {
  openIoredis,
  openNodeRedis,
} from "../../support/redis/configured_clients.ts";
import { documentedUser } from "../../support/redis/documented_user.ts";
import { startRedis } from "../../support/redis/server.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const SUBSCRIBED = {
  allowTimers: "the subscription outlives its last waiter by a second",
};

const server = useRedis();

/** Counts the processes that are subscribed. */
async function subscribers(): Promise<number> {
  const channels = await server.command("PUBSUB", "CHANNELS", "lock:inbox:*");
  return (channels as unknown[]).length;
}

const SETTINGS = [
  ["ioredis", { replyMapping: "resp3" }],
  ["redis", { RESP: 3, emitInvalidate: true }],
  ["redis", { RESP: 3, clientSideCache: { ttl: 0 } }],
  ["redis5", { RESP: 3, emitInvalidate: true }],
  ["redis5", { RESP: 3, clientSideCache: { ttl: 0 } }],
] as const;

for (const [name, settings] of SETTINGS) {
  test(
    `${name} with ${Object.keys(settings).at(-1)}: a waiter is notified`,
    async () => {
      const open = name.startsWith("io") ? openIoredis : openNodeRedis;
      const it = await open(name as never, server.url, settings);
      await until(
        "no other client is subscribed",
        async () => await subscribers() === 0,
      );
      const failures: LockEvent[] = [];
      const on = redis(it.client as never, {
        onEvent(event) {
          // A slow connection is reported too, but it still subscribes.
          if (event.type !== "push-failed") return;
          if (!/Subscribing timed out/.test(`${event.error}`)) {
            failures.push(event);
          }
        },
      });
      const holder = await acquireLock(on, "settings");
      const waiting = acquireLock(on, "settings", { waitMs: 20_000 });
      await until(
        "the subscription has succeeded or failed",
        async () => await subscribers() === 1 || failures.length > 0,
      );
      await holder.release();
      await (await waiting).release();
      assertEquals(failures, []);
      it.close();
    },
    SUBSCRIBED,
  );
}

for (const name of ["ioredis", "ioredis5", "redis"] as const) {
  test(
    `${name}: with the documented permissions, waiters are notified, and nothing is printed`,
    async () => {
      await server.command(...documentedUser()[0]);
      // Without permission to SELECT, ioredis would lock in database 0.
      const url = `${server.url.replace("//", "//locks:password@")}/2`;
      const open = name.startsWith("io") ? openIoredis : openNodeRedis;
      const printed: unknown[] = [];
      const { warn, error } = console;
      console.warn = console.error = (...what) => printed.push(what);
      const it = await open(name as never, url);
      try {
        await until(
          "no other client is subscribed",
          async () => await subscribers() === 0,
        );
        const holder = await acquireLock(it.client, "lock:rights");
        assertEquals(await server.command("EXISTS", "lock:rights"), 0);
        const waiting = acquireLock(it.client, "lock:rights", {
          waitMs: 20_000,
          fencing: true,
        });
        await until(
          "the client has subscribed",
          async () => await subscribers() === 1,
        );
        await holder.release();
        await (await waiting).release();
      } finally {
        console.warn = warn;
        console.error = error;
      }
      assertEquals(printed, []);
      it.close();
    },
    SUBSCRIBED,
  );
}

test("waiters are notified by a server that lacks HELLO, like Redis 5", async () => {
  const args = ["--rename-command", "HELLO", ""];
  await using old = await startRedis({ args });
  const connections = async () => {
    const stats = String(await old.command("INFO", "stats"));
    return Number(/total_connections_received:(\d+)/.exec(stats)![1]);
  };
  for (const { name, open } of clients) {
    // The other clients need RESP3, or can't subscribe.
    if (!/^(ioredis5?|redis[45])$/.test(name)) continue;
    await using it = await open(old.url);
    const lock = await acquireLock(it.client, name);
    const before = await connections();
    const next = acquireLock(it.client, name, { waitMs: 10_000 });
    await until("the waiter has subscribed", async () => {
      const channels = await old.command("PUBSUB", "CHANNELS", "lock:inbox:*");
      return (channels as unknown[]).length > 0;
    });
    await lock.release();
    await (await next).release();
    assert(await connections() - before <= 2, name);
    await it.close();
    await until("no client is subscribed", async () => {
      const channels = await old.command("PUBSUB", "CHANNELS", "lock:inbox:*");
      return (channels as unknown[]).length === 0;
    });
  }
  await timersEnd();
});

for (const name of ["ioredis", "ioredis5", "redis", "redis5", "redis4"]) {
  test(
    `${name}: subscribers share their tracking prefixes, and only the one that is meant wakes up`,
    async () => {
      await using own = await startRedis();
      const open = name.startsWith("io") ? openIoredis : openNodeRedis;
      const it = await open(name as never, own.url);
      const channels = ["a1", "a2", "a3"].map((start) =>
        `lock:inbox:${start.padEnd(16, "0")}`
      );
      const wakeUps = channels.map(() => 0);
      let messages = 0;
      const closers = channels.map((channel, i) =>
        tryAttachRedisAdapter(it.client)!.listen!(channel, {
          onReady: () => void wakeUps[i]++,
          onMessage: () => void messages++,
          onConnectionLost() {},
          onFail() {},
          onClosed() {},
        })
      );
      const wakeUpsAfter = async (...command: string[]) => {
        wakeUps.fill(0);
        messages = 0;
        await own.command(...command);
        // These messages arrive after those that the command has caused.
        for (const channel of channels) {
          await own.command("PUBLISH", channel, "x");
        }
        await until(
          "all have their message",
          () => messages === channels.length,
        );
        return wakeUps;
      };
      try {
        await until("all have subscribed", () => !wakeUps.includes(0));
        assertMatch(
          String(await own.command("INFO", "stats")),
          /tracking_total_prefixes:1\s/,
        );
        assertEquals(await wakeUpsAfter("SET", "lock:inbox:ann", ""), [
          0,
          0,
          0,
        ]);
        assertEquals(await wakeUpsAfter("SET", channels[1], ""), [0, 1, 0]);
        assertEquals(
          await wakeUpsAfter("MSET", channels[0], "", channels[2], ""),
          [1, 0, 1],
        );
        assertEquals(await wakeUpsAfter("FLUSHALL"), [1, 1, 1]);
      } finally {
        for (const close of closers) close();
        it.close();
      }
    },
    SUBSCRIBED,
  );
}
