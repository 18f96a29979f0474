/** A client that is closed while one of its commands has no answer yet. */
import { assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";
import { createClient } from "redis";

import {
  acquireLock,
  LockBackendError,
  type LockTarget,
} from "@dreamer/utils/lock";
import { clients } from "../support/clients.ts";
import { startRedis } from "../support/redis_server.ts";
import { test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";

/** A client, which pops from the list `x`, and is closed. */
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
  test(`${name}: who waits leaves as soon as the client is closed, whatever that waits for`, async () => {
    await using server = await startRedis();
    await using holder = await clients[0].open(server.url);
    const waiter = await open(server.url);
    const lock = await acquireLock(holder.client, "k", { ttl: 60 });
    const options = { ttl: 60, waitMs: 40_000 };
    const waiting = acquireLock(waiter.client, "k", options);
    await until(
      "it waits",
      async () => await server.command("EXISTS", "{k}:line"),
    );
    const popped = waiter.pop();
    const closed = waiter.close();
    await assertRejects(() => waiting, LockBackendError, "client was closed");
    await until("nobody listens", async () => {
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

test("ioredis: a client that was closed twice and connected again can wait", async () => {
  await using server = await startRedis();
  const client = new Redis(server.url);
  await client.ping();
  for (const isKnown of [false, true]) {
    const ended = new Promise<void>((done) => client.once("end", done));
    client.disconnect();
    await ended;
    client.disconnect();
    await client.connect();
    const lock = await acquireLock(client, "k", { ttl: 60_000 });
    const waiting = acquireLock(client, "k", { ttl: 60_000, waitMs: 40_000 });
    await until(
      `it waits (${isKnown})`,
      async () => await server.command("EXISTS", "{k}:line"),
    );
    // It looks every 50 ms whether the client was closed.
    await new Promise((resolve) => setTimeout(resolve, 200));
    await lock.release();
    await (await waiting).release();
  }
  client.disconnect();
  await timersEnd();
});
