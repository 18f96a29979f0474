/** A new handle of a custom owner doesn't lose its lock to a release that was sent before. */
import { assert, assertEquals } from "@std/assert";

import {
  DistributedLock,
  type IoredisClient,
  type LockTarget,
  redis,
} from "@dreamer/utils/lock";
import { Redis } from "ioredis";
import { createClient } from "redis";
import { clients } from "../support/redis/clients.ts";
import { type RedisServer, startRedis } from "../support/redis/server.ts";
import { after, before, test } from "../support/test.ts";

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

const OWNER = crypto.randomUUID();
const handle = (on: LockTarget, options = {}) =>
  new DistributedLock(on, "k", OWNER, 60, options);

/** Acquires `lock` on a server without cached scripts. After a refusal, attempts use a script too. */
async function start(lock: DistributedLock, ...backends: LockTarget[]) {
  await server.command("FLUSHALL");
  await server.command("SCRIPT", "FLUSH");
  assert(await lock.acquire());
  for (const on of backends) {
    assert(!await new DistributedLock(on, "k", "rival", 60).acquire());
  }
}

/** Over HTTP or a pool, concurrent commands have no order. */
const ordered = clients.filter(({ name }) => /^(io)?redis\d?$/.test(name));

for (const { name, open } of ordered) {
  for (const options of [{}, { permits: 2 }]) {
    test(`${name}: an attempt with ${JSON.stringify(options)} doesn't overtake its owner's release`, async () => {
      await using it = await open(server.url);
      const [first, second] = [1, 2].map(() => handle(it.client, options));
      await start(first, it.client);
      const results = await Promise.all([first.release(), second.acquire()]);
      assertEquals(results, [true, true]);
      assert(await second.release(), "the server has lost the second hold");
    });
  }

  test(`${name}: an attempt is refused if its owner's release passes the lock to a waiter, even in a stall`, async () => {
    await using it = await open(server.url);
    const other = redis(it.client as IoredisClient);
    const [first, second] = [it.client, other].map((on) => handle(on));
    await start(first, other);
    await server.command("ZADD", "{k}:line", 1, "60000 0 waiter");
    await server.command("CLIENT", "PAUSE", 1_500);
    const results = await Promise.all([first.release(), second.acquire()]);
    assertEquals(results, [true, false]);
    assertEquals(await server.command("GET", "k"), "waiter");
  });
}

test("a release and an attempt through two backends of one client keep their order", async () => {
  const ioredis = new Redis(server.url);
  const nodeRedis = await createClient({ url: server.url }).connect();
  try {
    for (const client of [ioredis, nodeRedis]) {
      const events: string[] = [];
      const backends = [1, 2].map(() =>
        redis(client, { onEvent: ({ type }) => events.push(type) })
      );
      const [first, second] = backends.map((on) => handle(on));
      await start(first, ...backends);
      await Promise.all([first.release(), second.acquire()]);
      assertEquals(events.slice(-2), ["released", "acquired"]);
      assert(await second.release(), "the server has lost the second hold");
    }
  } finally {
    ioredis.disconnect();
    nodeRedis.destroy();
  }
});

test("a release whose reply is missing doesn't hold up its owner's next attempt", async () => {
  let deliver = () => {};
  let gate: Promise<void> | undefined;
  const client = (args: string[]) => {
    const delivered = gate;
    return server.command(...args).finally(() => delivered);
  };
  const [first, second] = [1, 2].map(() => handle(client));
  await start(first, client);
  gate = new Promise((resolve) => deliver = resolve);
  const releasing = first.release();
  gate = undefined;
  assert(await second.acquire());
  deliver();
  assertEquals([await releasing, await second.release()], [true, true]);
});
