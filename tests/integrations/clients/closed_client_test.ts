/** Closing a client ends its waits, and leaves no lock, connection or timer behind. */
import { assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";
import { createClient } from "redis";

import {
  acquireLock,
  inspectLock,
  LockBackendError,
  type LockTarget,
  redlock,
  releaseAll,
} from "@dreamer/utils/lock";
import { untilNotifiable } from "../../support/notifiable.ts";
import { clients } from "../../support/redis/clients.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd, timersLeft } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const WAITER = new URL("../../support/programs/waiter.ts", import.meta.url);

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

const server = useRedis();

test("no timer is left after one wait, or after several waits and releaseAll()", async () => {
  for (const { name, isNotified, open } of clients) {
    if (!isNotified) continue;
    for (const waits of [1, 3]) {
      await using it = await open(server.url);
      for (let i = 0; i < waits; i++) {
        const held = await acquireLock(it.client, `timers:${name}`);
        const waiting = acquireLock(it.client, `timers:${name}`, {
          waitMs: 50_000,
        });
        await untilNotifiable(server, `timers:${name}`);
        await held.release();
        await (await waiting).release();
      }
      if (waits > 1) await releaseAll(it.client);
      // Commands in flight have timers until their replies arrive, so wait for a later reply.
      await inspectLock(it.client, "timers");
      assertEquals(timersLeft(), 0, name);
    }
  }
});

for (const name of ["ioredis", "ioredis5", "redis", "redis5"]) {
  test(`${name}: closing the client during an outage ends its waits`, async () => {
    await using away = await startRedis();
    await away.command("SET", "k", "another", "PX", 60_000);
    await using script = spawnScript(WAITER, [name, away.url]);
    const options = { ttl: 30, waitMs: 600_000 };
    for (const localTurns of [0, 16]) {
      const id = `${localTurns}`;
      const all = { ...options, localTurns };
      script.send({ do: "acquire", id, key: "k", options: all });
    }
    await untilNotifiable(away, "k", 2);
    await away.kill();
    // Give the client time to notice the outage and start reconnecting.
    await new Promise((go) => setTimeout(go, 500));
    script.send({ do: "close" });
    for (const _ of ["first", "second"]) {
      const { name } = await script.next("failed");
      assertEquals(name, "LockBackendError");
    }
    assertEquals(await script.exited, { code: 0, signal: null });
    assertEquals(script.stderr, "", "nothing is printed");
  });
}

test("releaseAll() releases its locks even if the connection breaks", async () => {
  await using wire = await startProxy(server.port);
  const { open } = clients.find(({ name }) => name === "redis")!;
  await using it = await open(wire.url);
  const keys = ["broken:0", "broken:1"];
  const [lock] = await Promise.all(
    keys.map((key) => acquireLock(it.client, key)),
  );
  let isLost = false;
  wire.hangUpOn((words) => !isLost && (isLost = words.includes(lock.owner)));
  await releaseAll(it.client, { force: true });
  assertEquals(await server.command("EXISTS", ...keys), 0);
});

test(
  "closing the clients of a quorum ends its waits",
  async () => {
    const open = clients.find(({ name }) => name === "ioredis")!.open;
    const servers = await Promise.all([1, 2, 3].map(() => startRedis()));
    const urls = servers.map(({ url }) => url);
    const [here, there] = await Promise.all(
      [1, 2].map(() => Promise.all(urls.map((url) => open(url)))),
    );
    const options = { serverTimeoutMs: 10_000 };
    const holder = await acquireLock(
      redlock(there.map(({ client }) => client), options),
      "closed",
    );
    const waiting = acquireLock(
      redlock(here.map(({ client }) => client), options),
      "closed",
      { waitMs: Infinity },
    );
    const rejected = assertRejects(() => waiting, LockBackendError);
    await until(
      "the waiter has its turn",
      async () => await servers[0].command("EXISTS", "closed:turn") === 1,
    );
    await Promise.all(here.map(({ close }) => close()));
    await rejected;
    await holder.release();
    await Promise.all(there.map(({ close }) => close()));
    await Promise.all(servers.map((server) => server.stop()));
  },
  STAYS_SUBSCRIBED,
);

test("locks that are released before their client is closed are free", async () => {
  const keys = ["close:1", "close:2", "close:3"];
  for (const isOne of [false, true]) {
    const client = new Redis(server.url);
    // Warm up, so that the server has the scripts and no call needs an extra round trip.
    for (let times = 0; times < 2; times++) {
      for (const key of [keys, keys[0]]) {
        const warm = await acquireLock(client, key);
        await warm.release();
        await new Promise((go) => setTimeout(go, 30));
      }
      const each = keys.map((key) => acquireLock(client, key));
      await Promise.all((await Promise.all(each)).map((it) => it.release()));
    }
    await new Promise((go) => setTimeout(go, 50));
    const locks = isOne
      ? [await acquireLock(client, keys)]
      : await Promise.all(keys.map((key) => acquireLock(client, key)));
    const leaving = Promise.all(locks.map((lock) => lock.release()));
    const closed = client.quit();
    assertEquals(await leaving, locks.map(() => true));
    await closed;
    assertEquals(await server.command("EXISTS", ...keys), 0);
  }
});

/** A client that can block on the list `x`, and can be closed gracefully. */
interface Closing {
  readonly client: LockTarget;
  pop(): Promise<unknown>;
  close(): Promise<unknown>;
}

const kinds: Record<string, (url: string) => Promise<Closing>> = {
  async redis(url) {
    const client = createClient({ url }).on("error", () => {});
    await client.connect();
    const pop = () => client.sendCommand(["BLPOP", "x", "0"]);
    return { client, pop, close: () => client.close() };
  },
  async ioredis(url) {
    const client = new Redis(url);
    await client.ping();
    const pop = () => client.blpop("x", 0);
    return { client, pop, close: () => client.quit() };
  },
};

for (const [name, open] of Object.entries(kinds)) {
  test(`${name}: closing the client ends its waits, even behind a blocking command`, async () => {
    await using server = await startRedis();
    await using holder = await clients[0].open(server.url);
    const waiter = await open(server.url);
    const lock = await acquireLock(holder.client, "k", { ttl: 60 });
    const options = { ttl: 60, waitMs: 40_000 };
    const waiting = acquireLock(waiter.client, "k", options);
    // The server can't see that a polling waiter has gone, and would give it the next turn.
    await untilNotifiable(server, "k", 1);
    const popped = waiter.pop();
    const closed = waiter.close();
    await assertRejects(() => waiting, LockBackendError, "client was closed");
    await until("no client is subscribed", async () => {
      const channels = await server.command("PUBSUB", "CHANNELS", "lock:*");
      return `${channels}` === "";
    });
    await lock.release();
    await (await acquireLock(holder.client, "k", { ttl: 60 })).release();

    await server.command("LPUSH", "x", "1");
    assertEquals(await popped, ["x", "1"]);
    await closed;
    await timersEnd();
  });
}

test("ioredis: nothing is sent after the user's QUIT", async () => {
  await using server = await startRedis();
  const client = new Redis(server.url);
  await (await acquireLock(client, "k", { ttl: 60 })).release();
  const popped = client.blpop("x", 0);
  const quitter = new AbortController();
  const { signal } = quitter;
  const attempt = acquireLock(client, "k", { ttl: 60, signal });
  quitter.abort(new Error("SIGTERM"));
  await assertRejects(() => attempt, Error, "SIGTERM");
  const closed = client.quit();
  const late: string[] = [];
  const send = client.sendCommand;
  client.sendCommand = (command, ...more) => {
    late.push(command.name);
    return send.call(client, command, ...more);
  };
  await server.command("LPUSH", "x", "1");
  await Promise.all([popped, closed]);
  await timersEnd();
  assertEquals(late, []);
});

test("ioredis: a client that was closed twice and then reconnected can wait for a lock", async () => {
  await using server = await startRedis();
  const client = new Redis(server.url);
  await client.ping();
  for (const _ of ["a new client", "a client that has waited"]) {
    const ended = new Promise<void>((done) => client.once("end", done));
    client.disconnect();
    await ended;
    client.disconnect();
    await client.connect();
    const lock = await acquireLock(client, "k", { ttl: 60_000 });
    const waiting = acquireLock(client, "k", { ttl: 60_000, waitMs: 40_000 });
    await untilNotifiable(server, "k");
    // The waiter checks every 50 ms whether its client was closed.
    await new Promise((resolve) => setTimeout(resolve, 200));
    await lock.release();
    await (await waiting).release();
  }
  client.disconnect();
  await timersEnd();
});
