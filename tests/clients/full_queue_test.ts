/** node-redis reconnects while its limited queue is full: it sends the queue, and rejects it. */
import { assertEquals } from "@std/assert";

import { acquireLock, releaseAll, withLock } from "@dreamer/utils/lock";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test } from "../support/test.ts";

const LIMIT = 8;

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

async function open(name: string, database: number, limit = LIMIT) {
  const { createClient } = await import(name);
  const client = createClient({
    url: server.url,
    database,
    name: "limited",
    commandsQueueMaxLength: limit,
    socket: { reconnectStrategy: () => 20 },
  }).on("error", () => {});
  await client.connect();
  // The server learns the scripts.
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
  test(`${name}: a release is no loss if other commands fill the queue`, async () => {
    await using it = await open(name, 0);
    const lock = await acquireLock(it.client, name);
    it.client.once("connect", () => {
      for (let i = 0; i < LIMIT; i++) it.client.ping().catch(() => {});
    });
    assertEquals(await it.whileAway(() => lock.release()), true);
    assertEquals(await server.command("EXISTS", name), 0);
  });

  test(`${name}: more calls than the queue takes stay in their database`, async () => {
    await using it = await open(name, 3);
    const keys = Array.from({ length: 2 * LIMIT }, (_, i) => `${name}:${i}`);
    await it.whileAway(() =>
      Promise.all(keys.map((key) => withLock(it.client, key, () => {})))
    );
    assertEquals(await server.command("EXISTS", ...keys), 0);
  });
}

test("the releases that a reconnect repeats leave room for the program's commands", async () => {
  await using it = await open("redis", 0, 50);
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

for (const state of ["sought", "due"]) {
  test(`releaseAll() waits for repeated releases that are ${state}`, async () => {
    await using it = await open("redis", 0, 50);
    const keys = Array.from({ length: 200 }, (_, i) => `${state}:${i}`);
    for (const key of keys) {
      const owner = await withLock(it.client, key, () => it.client.get(key), {
        ttl: 600,
      });
      // As on a server that has missed the release.
      await it.client.set(key, owner);
    }
    const ready = new Promise((resolve) => it.client.once("ready", resolve));
    const left = ready.then(async () => {
      while (state === "due" && await it.client.exists(keys) === keys.length);
      await releaseAll(it.client);
      return await it.client.exists(keys);
    });
    await it.whileAway(() => it.client.ping());
    assertEquals(await left, 0);
  });
}
