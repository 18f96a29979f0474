/** How clients of all settings are notified, and what ends that. */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  type LockEvent,
  type LockTarget,
  type NodeRedisClient,
  redis,
} from "@dreamer/utils/lock";
import { ioredis } from "../../src/backends/redis/clients/ioredis.ts";
import { nodeRedis } from "../../src/backends/redis/clients/node_redis.ts";
import { sameAsTheLast } from "../support/clients.ts";
import { documentedUser } from "../support/documented_user.ts";
import { startProxy } from "../support/proxy.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test, watched } from "../support/test.ts";
import { until } from "../support/until.ts";

const LATE = { allowTimers: "who waited listens on for a second" };

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

/** A client whose package and settings are its own. */
interface Settled {
  readonly client: LockTarget;
  close(): unknown;
}

async function openIoredis(
  from: "ioredis" | "ioredis5",
  url: string,
  settings: object = {},
): Promise<Settled> {
  const { Redis } = await import(from) as typeof import("ioredis");
  const client = new Redis(url, { lazyConnect: true, ...settings });
  client.on("error", () => {});
  await client.connect();
  return { client, close: () => client.disconnect() };
}

async function openNodeRedis(
  from: "redis" | "redis5" | "redis4",
  url: string,
  settings: object = {},
): Promise<Settled> {
  const { createClient } = await import(from) as typeof import("redis");
  const client = createClient({ ...sameAsTheLast, url, ...settings });
  client.on("error", () => {});
  await client.connect();
  // Version 4 has the old name only, and throws if it is closed.
  const close = () =>
    client.isOpen && (client.destroy ?? client.disconnect).call(client);
  return { client: client as unknown as LockTarget, close };
}

/** How many processes are subscribed. */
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
      await until("nobody else listens", async () => await subscribers() === 0);
      const events: LockEvent[] = [];
      const on = redis(it.client as never, {
        onEvent: (event) => events.push(event),
      });
      const holder = await acquireLock(on, "settings");
      const waiting = acquireLock(on, "settings", { waitMs: 20_000 });
      await until(
        "it is subscribed, or has failed to",
        async () =>
          await subscribers() === 1 ||
          events.some(({ type }) => type === "push-failed"),
      );
      await holder.release();
      await (await waiting).release();
      assertEquals(events.filter(({ type }) => type === "push-failed"), []);
      it.close();
    },
    LATE,
  );
}

for (const name of ["redis", "redis5", "redis4"] as const) {
  test(`${name}: a client that gives up reconnecting is subscribed no more`, async () => {
    const it = await openNodeRedis(name, server.url, {
      socket: { reconnectStrategy: false },
    });
    const client = it.client as NodeRedisClient & {
      sendCommand(words: string[]): Promise<unknown>;
    };
    const id = Number(await client.sendCommand(["CLIENT", "ID"]));
    const told: string[] = [];
    const note = (what: string) => () => void told.push(what);
    nodeRedis(client).listen!("gave-up", {
      onMessage: note("message"),
      onReady: note("ready"),
      onFail: note("fail"),
      onCut: note("cut"),
      onClosed: note("closed"),
    });
    await until("it is subscribed", () => told.length > 0);
    await server.command("CLIENT", "KILL", "ID", id);
    await until("it is told", () => told.length > 1);
    assertEquals(told, ["ready", "closed"]);
    await until(
      "nobody is subscribed",
      async () =>
        String(await server.command("PUBSUB", "NUMSUB", "gave-up")) ===
          "gave-up,0",
    );
  });
}

for (const name of ["ioredis", "redis", "redis5", "redis4"] as const) {
  test(
    `${name}: behind a proxy that hangs up on SUBSCRIBE, waiters poll`,
    async () => {
      await using proxy = await startProxy(server.port);
      proxy.hangUpOn(([name]) => /^SUBSCRIBE$/i.test(name));
      const open = name === "ioredis" ? openIoredis : openNodeRedis;
      const it = await open(name as never, proxy.url);
      const holder = await acquireLock(it.client, "proxy");
      const waiting = acquireLock(it.client, "proxy", { waitMs: 50_000 });
      const polls = () =>
        proxy.requests.filter(([name]) => /^EVAL/i.test(name)).length;
      await until("it polls", () => polls() > 10);
      const connections = () =>
        proxy.requests.filter(([name]) => /^SUBSCRIBE$/i.test(name)).length;
      assert(connections() <= 10, `it tried ${connections()} times`);
      await holder.release();
      await (await waiting).release();
      it.close();
    },
    LATE,
  );
}

for (const name of ["ioredis", "ioredis5"] as const) {
  test(`${name}: a subscription that ends while it is cut leaves no timer of the client`, async () => {
    await using proxy = await startProxy(server.port);
    const it = await openIoredis(name, proxy.url);
    proxy.refuse(true);
    let close = () => {};
    await new Promise((onCut) => {
      close = ioredis(it.client as never).listen!("cut", {
        ...{ onMessage() {}, onReady() {}, onFail() {}, onClosed() {} },
        onCut,
      });
    });
    await watched(close, { folder: "AbstractConnector" }).finally(it.close);
  });
}

for (const name of ["ioredis", "ioredis5", "redis"] as const) {
  test(
    `${name}: with the documented rights, waiters are notified, and nothing is printed`,
    async () => {
      await server.command(...documentedUser()[0]);
      // Without the right to SELECT, ioredis would lock in database 0.
      const url = `${server.url.replace("//", "//locks:password@")}/2`;
      const open = name.startsWith("io") ? openIoredis : openNodeRedis;
      const printed: unknown[] = [];
      const { warn, error } = console;
      console.warn = console.error = (...what) => printed.push(what);
      const it = await open(name as never, url);
      try {
        await until(
          "nobody else listens",
          async () => await subscribers() === 0,
        );
        const holder = await acquireLock(it.client, "lock:rights");
        assertEquals(await server.command("EXISTS", "lock:rights"), 0);
        const waiting = acquireLock(it.client, "lock:rights", {
          waitMs: 20_000,
          fencing: true,
        });
        await until("it is subscribed", async () => await subscribers() === 1);
        await holder.release();
        await (await waiting).release();
      } finally {
        console.warn = warn;
        console.error = error;
      }
      assertEquals(printed, []);
      it.close();
    },
    LATE,
  );
}

for (const name of ["redis", "redis5", "redis4"] as const) {
  test(`${name}: who stops listening while it connects leaves no connection`, async () => {
    const it = await openNodeRedis(name, server.url);
    const count = async (what: string) => {
      const info = String(await server.command("INFO"));
      return Number(new RegExp(`^${what}:(\\d+)`, "m").exec(info)![1]);
    };
    const port = nodeRedis(it.client as NodeRedisClient);
    const none = () => {};
    for (let turns = 0; turns < 4; turns++) {
      const made = await count("total_connections_received");
      const open = await count("connected_clients");
      const close = port.listen!("lock:inbox:test", {
        onMessage: none,
        onReady: none,
        onFail: none,
        onCut: none,
        onClosed: none,
      });
      for (let i = 0; i < turns; i++) await new Promise(setImmediate);
      close();
      if (turns === 0) continue;
      await until("it has connected", async () => {
        return await count("total_connections_received") > made;
      });
      await until("it is closed", async () => {
        return await count("connected_clients") <= open;
      }, 10_000);
    }
    it.close();
  });
}
