/** What later versions of node-redis have for programs that take callbacks. */
import { assertEquals, assertThrows } from "@std/assert";

import {
  acquireLock,
  type CallbackClient,
  DistributedLock,
  type LockTarget,
} from "@dreamer/utils/lock";
import { sameAsTheLast } from "../support/clients.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test } from "../support/test.ts";

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

type Open = { on: LockTarget; close(): unknown };

/** A client of version 3, whose own types are of another package. */
async function openRedis3(): Promise<Open> {
  const { default: redis3 } = await import("redis3");
  const client = redis3.createClient({ url: server.url });
  // Closed before, it fails at what it asks the server first.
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
  test(`${name}: two exclude each other, and one waits for the other`, async () => {
    const [one, other] = [await open(), await open()];
    try {
      const lock = await acquireLock(one.on, "k", { ttl: 10 });
      const leftMs = Number(await server.command("PTTL", "k"));
      assertEquals(leftMs > 9_000 && leftMs <= 10_000, true, `${leftMs} ms`);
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

test("a transaction of such a client is nothing that a lock can live on", async () => {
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
