/**
 * What is particular to node-redis: client options, the callback API,
 * subscriptions, a limited command queue, and moves to another endpoint.
 */
import { assert, assertEquals, assertRejects, assertThrows } from "@std/assert";
import { createClient, createClientPool } from "redis";

import {
  acquireLock,
  DistributedLock,
  LockBackendError,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import type { CallbackClient } from "../../../src/backends/redis/clients/callbacks.ts";
import type { NodeRedisClient } from "../../../src/backends/redis/clients/node_redis.ts";
import { attachNodeRedisAdapter } from "../../../src/backends/redis/clients/node_redis.ts";
import { sameAsTheLast } from "../../support/redis/clients.ts";
import { openNodeRedis } from "../../support/redis/configured_clients.ts";
import { type Proxy, startProxy } from "../../support/network/proxy.ts";
import { startGroup } from "../../support/redis/sentinel.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const server = useRedis();

test("the keyPrefix and the abort signal of a client apply to its locks", async () => {
  const settings = { ...sameAsTheLast, url: server.url, keyPrefix: "app:" };
  const one = createClient(settings);
  const other = createClient({ ...sameAsTheLast, url: server.url });
  await Promise.all([one.connect(), other.connect()]);
  try {
    const lock = await acquireLock(one, "k");
    assertEquals(await server.command("GET", "app:k"), lock.owner);
    const bare = await acquireLock(other, "k");
    assertEquals(await server.command("GET", "k"), bare.owner);
    assertEquals(await lock.release(), true);
    assertEquals(await bare.release(), true);
    // With a signal that has already aborted, the client sends nothing.
    const signal = AbortSignal.abort();
    const abortable = other.withAbortSignal(signal);
    await assertRejects(() => acquireLock(abortable, "k"), LockBackendError);
    assertEquals(await server.command("EXISTS", "k"), 0);
  } finally {
    one.destroy();
    other.destroy();
  }
  await timersEnd();
});

test("a reconnect is noticed even if the first lock precedes the ready event", async () => {
  await using proxy = await startProxy(server.port);
  const client = createClient({ ...sameAsTheLast, url: proxy.url });
  client.on("error", () => {});
  const connecting = client.connect();
  try {
    const options = { ttl: 600, autoExtend: true };
    const lock = await acquireLock(client, "early", options);
    await connecting;
    await server.command("DEL", "early");
    proxy.cut();
    await until("the loss is reported", () => lock.signal.aborted);
  } finally {
    client.destroy();
  }
  await timersEnd();
});

type Open = { on: LockTarget; close(): unknown };

/** Opens a node-redis 3 client, whose types are in a separate package. */
async function openRedis3(): Promise<Open> {
  const { default: redis3 } = await import("redis3");
  const client = redis3.createClient({ url: server.url });
  // If the client is closed before it is ready, its ready check fails.
  await new Promise((ready) => client.once("ready", ready));
  return {
    on: client as CallbackClient,
    close: () => client.end(true),
  };
}

const legacy: Record<string, () => Promise<Open>> = {
  async "legacy() of node-redis 6"() {
    const { createClient } = await import("redis");
    const client = createClient({ ...sameAsTheLast, url: server.url });
    await client.connect();
    return { on: client.legacy(), close: () => client.destroy() };
  },
  async "legacy() of node-redis 5"() {
    const { createClient } = await import("redis5");
    const client = createClient({ ...sameAsTheLast, url: server.url });
    await client.connect();
    return { on: client.legacy(), close: () => client.destroy() };
  },
  async "node-redis 4 in legacy mode"() {
    const { createClient } = await import("redis4");
    const client = createClient({ url: server.url, legacyMode: true });
    await client.connect();
    return { on: client, close: () => client.disconnect() };
  },
  async "v4 of node-redis 4 in legacy mode"() {
    const { createClient } = await import("redis4");
    const client = createClient({ url: server.url, legacyMode: true });
    await client.connect();
    return { on: client.v4 as LockTarget, close: () => client.disconnect() };
  },
};

for (const [name, open] of Object.entries(legacy)) {
  test(`${name}: two clients exclude each other, and one waits for the other`, async () => {
    const [one, other] = [await open(), await open()];
    try {
      const startedAt = performance.now();
      const lock = await acquireLock(one.on, "k", { ttl: 10 });
      const leftMs = Number(await server.command("PTTL", "k"));
      const leastMs = 9_990 - (performance.now() - startedAt);
      assert(leftMs > leastMs && leftMs <= 10_000, `${leftMs} ms`);
      assertEquals(
        await acquireLock(other.on, "k", { throwOnFail: false }),
        null,
      );
      const next = acquireLock(other.on, "k", { waitMs: 10_000 });
      assertEquals(await lock.release(), true);
      assertEquals(await (await next).release(), true);
    } finally {
      await one.close();
      await other.close();
    }
  });
}

test("a transaction of a callback client is refused as a target", async () => {
  const opened = [
    await openRedis3(),
    await legacy["legacy() of node-redis 6"](),
  ];
  for (const { on, close } of opened) {
    const { multi } = on as unknown as { multi(): LockTarget };
    assertThrows(
      () => new DistributedLock(multi.call(on), "k", "owner", 10),
      TypeError,
    );
    await close();
  }
});

for (const name of ["redis", "redis5", "redis4"] as const) {
  test(`${name}: the subscription ends when its client gives up reconnecting`, async () => {
    const it = await openNodeRedis(name, server.url, {
      socket: { reconnectStrategy: false },
    });
    const client = it.client as NodeRedisClient & {
      sendCommand(words: string[]): Promise<unknown>;
    };
    const id = Number(await client.sendCommand(["CLIENT", "ID"]));
    const events: string[] = [];
    const note = (what: string) => () => void events.push(what);
    attachNodeRedisAdapter(client).listen!("gave-up", {
      onMessage: note("message"),
      onReady: note("ready"),
      onFail: note("fail"),
      onConnectionLost: note("cut"),
      onClosed: note("closed"),
    });
    await until("the client has subscribed", () => events.length > 0);
    await server.command("CLIENT", "KILL", "ID", id);
    await until("the subscription is closed", () => events.length > 1);
    assertEquals(events, ["ready", "closed"]);
    await until(
      "no client is subscribed",
      async () =>
        String(await server.command("PUBSUB", "NUMSUB", "gave-up")) ===
        "gave-up,0",
    );
  });
}

for (const name of ["redis", "redis5", "redis4"] as const) {
  test(`${name}: closing a subscription while it connects leaves no connection`, async () => {
    const it = await openNodeRedis(name, server.url);
    const count = async (what: string) => {
      const info = String(await server.command("INFO"));
      return Number(new RegExp(`^${what}:(\\d+)`, "m").exec(info)![1]);
    };
    const port = attachNodeRedisAdapter(it.client as NodeRedisClient);
    const none = () => {};
    for (let turns = 0; turns < 4; turns++) {
      const made = await count("total_connections_received");
      const open = await count("connected_clients");
      const close = port.listen!("lock:inbox:test", {
        onMessage: none,
        onReady: none,
        onFail: none,
        onConnectionLost: none,
        onClosed: none,
      });
      for (let i = 0; i < turns; i++) await new Promise(setImmediate);
      close();
      if (turns === 0) continue;
      await until("the subscriber has connected", async () => {
        return await count("total_connections_received") > made;
      });
      await until("the subscriber has disconnected", async () => {
        return await count("connected_clients") <= open;
      }, 10_000);
    }
    it.close();
  });
}

const LIMIT = 8;

/**
 * Opens a client with a limited command queue. If the queue is full during a reconnect, the client
 * rejects its commands but still sends them.
 */
async function openLimited(name: string, database: number, limit = LIMIT) {
  const { createClient } = await import(name);
  const client = createClient({
    url: server.url,
    database,
    name: "limited",
    commandsQueueMaxLength: limit,
    socket: { reconnectStrategy: () => 20 },
  }).on("error", () => {});
  await client.connect();
  // Load the scripts into the server's cache.
  await withLock(client, name, () => {});
  return {
    client,
    /** Cuts the connection, and calls `fn` before the client has a new one. */
    async whileAway<T>(fn: () => Promise<T>): Promise<T> {
      const calling = new Promise<T>((resolve) => {
        client.once("error", () => resolve(fn()));
      });
      await server.command("CLIENT", "KILL", "ID", await client.clientId());
      return await calling;
    },
    [Symbol.asyncDispose]: () => client.close(),
  };
}

for (const name of ["redis", "redis5"]) {
  test(`${name}: a release is not reported as a loss if other commands fill the command queue`, async () => {
    await using it = await openLimited(name, 0);
    const lock = await acquireLock(it.client, name);
    it.client.once("connect", () => {
      for (let i = 0; i < LIMIT; i++) it.client.ping().catch(() => {});
    });
    assertEquals(await it.whileAway(() => lock.release()), true);
    assertEquals(await server.command("EXISTS", name), 0);
  });

  test(`${name}: calls that overflow the command queue use the configured database`, async () => {
    await using it = await openLimited(name, 3);
    const keys = Array.from({ length: 2 * LIMIT }, (_, i) => `${name}:${i}`);
    await it.whileAway(() =>
      Promise.all(keys.map((key) => withLock(it.client, key, () => {})))
    );
    assertEquals(await server.command("EXISTS", ...keys), 0);
  });
}

test("releases that are repeated after a reconnect leave room in the command queue for the program", async () => {
  await using it = await openLimited("redis", 0, 50);
  const options = { permits: 2, ttl: 600 };
  await using other = await acquireLock(it.client, "busy", options);
  for (let i = 0; i < 200; i++) {
    await withLock(it.client, "busy", () => {}, options);
  }
  await server.command("CONFIG", "RESETSTAT");
  await it.whileAway(() => it.client.ping());
  for (let scripts = 0; scripts < 200;) {
    await new Promise(setImmediate);
    const [stats] = await Promise.all<string>(
      Array.from({ length: 20 }, () => it.client.info("commandstats")),
    );
    scripts = [...stats.matchAll(/_eval(?:sha)?:calls=(\d+)/g)]
      .reduce((sum, [, calls]) => sum + Number(calls), 0);
  }
  assertEquals(await other.release(), true);
});

/** The private method through which node-redis sends a pipeline. */
interface Internals {
  _executePipeline?(
    commands: unknown[],
    ...more: unknown[]
  ): Promise<unknown[]>;
}

/**
 * Moves the client to another endpoint between the first two commands of its next pipeline, like a
 * managed Redis might. This can happen if the first command fills the socket's buffer, because the
 * second then waits for the next turn of the event loop.
 */
function splitNextPipeline(client: Internals, from: Proxy, to: Proxy) {
  const send = client._executePipeline!;
  client._executePipeline = async function ([first, ...rest], ...more) {
    delete client._executePipeline;
    const before = await send.call(this, [first], ...more);
    const address = `${to.host}:${to.port}`;
    from.say(
      `>4\r\n+MOVING\r\n:1\r\n:15\r\n$${address.length}\r\n${address}\r\n`,
    );
    await until(
      "the client has left the old endpoint",
      () => from.connections === 0,
    );
    return [...before, ...await send.call(this, rest, ...more)];
  };
}

const MOVABLE = {
  "a client with a URL": ({ url }: Proxy) => createClient({ url }),
  "a client with a host": ({ host, port }: Proxy) =>
    createClient({ socket: { host, port } }),
  "a pool with a key prefix": ({ url }: Proxy) =>
    createClientPool({ url, keyPrefix: "app:" }, { maximum: 1 }),
};

for (const [name, open] of Object.entries(MOVABLE)) {
  test(`${name}: a WAIT that is sent alone to a new endpoint confirms nothing`, async () => {
    await using group = await startGroup();
    await using from = await startProxy(group.primary.port);
    await using to = await startProxy(group.primary.port);
    const client = open(from);
    await client.connect();
    try {
      const split = (one: object) =>
        splitNextPipeline(Reflect.get(one, "_self"), from, to);
      await ("execute" in client ? client.execute(split) : split(client));
      const options = { ttl: 60, replicas: 1, waitMs: 20_000 };
      const lock = await acquireLock(client, "k", options);
      const sent = to.requests.map(([command]) => command).join(" ");
      assert(sent.endsWith("EVAL WAIT"), sent);
      assertEquals(await lock.release(), true);
    } finally {
      client.destroy();
    }
    await timersEnd();
  });
}
