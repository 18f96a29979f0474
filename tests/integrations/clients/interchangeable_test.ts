/**
 * Different clients share one queue fairly, and read owners and replies in the
 * same way.
 */
import { assert, assertEquals, assertMatch, assertRejects } from "@std/assert";
import { Decoder, GlideClient } from "@valkey/valkey-glide";
import { Redis as Ioredis } from "ioredis";
import { Buffer } from "node:buffer";
import { createClient } from "redis";

import {
  acquireLock,
  type CommandFunction,
  DistributedLock,
  inspectLock,
  listLocks,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { untilNotifiable } from "../../support/notifiable.ts";
import { clients, sameAsTheLast } from "../../support/redis/clients.ts";
import { concurrently } from "../../support/concurrently.ts";
import { startWaiting, untilGone } from "../../support/redis/queue_scene.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const server = useRedis();

/** Asserts that no key is left except the index of queues, which expires by itself. */
async function assertNoKeys(): Promise<void> {
  const keys = await server.command("KEYS", "*") as string[];
  assertEquals(keys.filter((key) => key !== "lock:inbox:queues"), []);
}

test("waiters of all clients are served in order, whether they subscribe or poll", async () => {
  const key = "together";
  const open = await Promise.all(
    clients.map(async ({ name, open }) => ({
      name,
      it: await open(server.url),
    })),
  );
  try {
    const holder = await acquireLock(open[0].it.client, key);
    const order: number[] = [];
    let inside = 0;
    const all: Promise<void>[] = [];
    for (let round = 0; round < 2; round++) {
      for (const { it } of open) {
        const position = all.length;
        const waiting = acquireLock(it.client, key, {
          waitMs: 25_000,
          localTurns: 0,
        });
        all.push(waiting.then(async (lock) => {
          assertEquals(++inside, 1, "two holders");
          order.push(position);
          assert(lock.isAcquired());
          inside--;
          assertEquals(await lock.release(), true);
        }));
        await until(
          `the queue has ${position + 1} waiter(s)`,
          async () =>
            await server.command("ZCARD", `{${key}}:line`) === position + 1,
        );
      }
    }
    await holder.release();
    await Promise.all(all);
    assertEquals(order, all.map((_, position) => position));
  } finally {
    for (const { it } of open) await it.close();
  }
  await timersEnd();
  await assertNoKeys();
});

test("competing clients of all kinds exclude each other, and none starves", async () => {
  const key = "busy";
  const TURNS = 6;
  const open = await Promise.all(
    clients.map(async ({ name, open }) => ({
      name,
      it: await open(server.url),
    })),
  );
  try {
    let inside = 0;
    const served: string[] = [];
    await Promise.all(open.map(async ({ name, it }) => {
      // Without local turns, every waiter has its own position in the queue.
      const options = { waitMs: 25_000, ttl: 30, localTurns: 0, label: name };
      let next = acquireLock(it.client, key, options);
      for (let turn = 1; turn <= TURNS; turn++) {
        const lock = await next;
        assertEquals(++inside, 1, "two holders");
        served.push(name);
        if (turn < TURNS) {
          next = acquireLock(it.client, key, options);
          await until(`${name} is queued`, async () => {
            const queue = await server.command(
              "ZRANGE",
              `{${key}}:line`,
              0,
              -1,
            );
            return (queue as string[]).some((one) => one.endsWith(`:${name}`));
          });
        }
        inside--;
        assertEquals(await lock.release(), true);
      }
    }));
    // A client rejoins at the end of the queue, so no other client is served twice before it.
    for (const { name } of open) {
      const turns = served.flatMap((who, at) => who === name ? [at] : []);
      for (let i = 1; i < turns.length; i++) {
        const between = served.slice(turns[i - 1] + 1, turns[i]);
        const isOnceEach = new Set(between).size === between.length;
        assert(
          isOnceEach,
          `${between} were served between two turns of ${name}: ${served}`,
        );
      }
    }
  } finally {
    for (const { it } of open) await it.close();
  }
  await timersEnd();
  await assertNoKeys();
});

for (const { name, open } of clients) {
  test(`${name}: knowing the owner is enough to release the lock of another process`, async () => {
    await using it = await open(server.url);
    const key = `owner:${name}`;
    const owner = crypto.randomUUID();
    for (const options of [undefined, { permits: 2 }]) {
      const make = () =>
        new DistributedLock(it.client, key, owner, 600, options);
      if (options !== undefined && name === "minimal") continue;
      assertEquals(await make().acquire(), true);
      assertEquals(await make().release(), true);
      assertEquals(
        await make().release(),
        false,
        "the lock was already released",
      );
      assertEquals(await server.command("EXISTS", key), 0);
    }
    // A handle whose attempt was refused has nothing to release.
    const held = await acquireLock(it.client, key);
    const other = new DistributedLock(it.client, key, owner, 600);
    assertEquals(
      [await other.acquire(), await other.release()],
      [false, false],
    );
    assertEquals(await held.release(), true);
  });

  test(`${name}: errors distinguish a key with other data from a taken lock`, async () => {
    await using it = await open(server.url);
    const key = `basket:${name}`;
    const overwrite = () => server.command("SET", key, '{"tea":1}');
    const lost = await assertRejects(
      () => withLock(it.client, key, overwrite),
      LockLostError,
    );
    assertMatch(lost.message, /overwritten/);
    for (const waitMs of [0, 300]) {
      const error = await assertRejects(
        () => acquireLock(it.client, key, { waitMs }),
        LockNotAcquiredError,
      );
      // A four-method client reads the key with GET, which doesn't reveal its expiry.
      if (name === "minimal" && waitMs === 0) continue;
      assertMatch(
        `${error.cause}`,
        /no expiry, so it may hold data rather than a lock/,
      );
    }
    await server.command("SET", key, "a lock of another program", "EX", 60);
    const error = await assertRejects(
      () => acquireLock(it.client, key),
      LockNotAcquiredError,
    );
    assertEquals(error.cause, undefined);
    await server.command("DEL", key);
    await timersEnd();
  });
}

/** Each function opens a client that returns bytes instead of text, and says how to close it. */
const inBytes: Record<string, () => Promise<[LockTarget, () => unknown]>> = {
  async "node-redis"() {
    const client = createClient({
      ...sameAsTheLast,
      url: server.url,
      // Return both bulk strings (36) and simple strings (43) as buffers.
      commandOptions: { typeMapping: { 36: Buffer, 43: Buffer } },
    });
    await client.connect();
    return [client as unknown as LockTarget, () => client.destroy()];
  },
  async "node-redis 3"() {
    const { createClient } = (await import("redis3")).default;
    const client = createClient({ url: server.url, return_buffers: true });
    return [client, () => client.end(true)];
  },
  async "GLIDE"() {
    const { hostname, port } = new URL(server.url);
    const client = await GlideClient.createClient({
      addresses: [{ host: hostname, port: Number(port) }],
      defaultDecoder: Decoder.Bytes,
      requestTimeout: 10_000,
    });
    return [client, () => client.close()];
  },
  async "a function"() {
    const client = new Ioredis(server.url);
    const toBytes = (reply: unknown): unknown =>
      typeof reply === "string"
        ? new TextEncoder().encode(reply)
        : Array.isArray(reply)
        ? reply.map(toBytes)
        : reply;
    const send: CommandFunction = async ([name, ...words]) =>
      toBytes(await client.call(name, ...words));
    return await Promise.resolve([send, () => client.disconnect()]);
  },
};

for (const [name, open] of Object.entries(inBytes)) {
  test(`${name}: replies in bytes work like replies in text`, async () => {
    const [on, close] = await open();
    const key = `bytes:${name}`;
    const options = { waitMs: 50_000, fencing: true, localTurns: 0 };
    for (const more of [{}, { permits: 1 }]) {
      const held = await acquireLock(on, key, more);
      const waiting = acquireLock(on, key, { ...options, ...more });
      await until(
        "the waiter is queued",
        async () => await server.command("ZCARD", `{${key}}:line`) === 1,
      );
      // The other clients can't subscribe.
      if (name === "node-redis") await untilNotifiable(server, key);
      assertEquals((await inspectLock(on, key)).waiting, 1);
      assertEquals(await held.release(), true);
      const next = await waiting;
      assert(next.fencingToken! > 0);
      await next.extend();
      assertEquals(await next.release(), true);
    }
    const several = await acquireLock(on, [`${key}:1`, `${key}:2`]);
    const found: string[] = [];
    for await (const info of listLocks(on, `${key}:*`)) found.push(info.key);
    assertEquals(found.sort(), [`${key}:1`, `${key}:2`]);
    assertEquals(await several.release(), true);
    const results = [1, 2].map((n) =>
      once(on, `${key}:once`, () => ({ n }), { keep: 0 })
    );
    assertEquals(await Promise.all(results), [{ n: 1 }, { n: 1 }]);
    await close();
  }, { allowTimers: "the subscription outlives its last waiter by a second" });
}

concurrently(({ queueTest }) => {
  queueTest(
    "the waiters of two clients in one process exclude each other",
    async (scene) => {
      const { server, key } = scene;
      const [on, there] = await Promise.all([scene.open(), scene.open()]);
      const holder = await acquireLock(on, key);
      let inside = 0;
      const all = Array.from({ length: 20 }, async (_, i) => {
        const lock = await startWaiting(i % 2 ? on : there, key, {
          localTurns: i % 3 ? 16 : 0,
        });
        assertEquals(++inside, 1, "two holders");
        await new Promise((go) => setTimeout(go, 1));
        lock.assertHeld();
        inside--;
        assert(await lock.release());
      });
      // Seven waiters have their own request. The others share one for each client.
      await untilNotifiable(server, key, 9);
      await holder.release();
      await Promise.all(all);
      await untilGone(server, key);
    },
  );
});
