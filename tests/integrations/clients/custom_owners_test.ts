/** A new handle of a custom owner doesn't lose its lock to a release that was sent before. */
import { assert, assertEquals } from "@std/assert";

import {
  DistributedLock,
  type LockTarget,
  redis,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../src/backends/redis/clients/ioredis.ts";
import { Redis } from "ioredis";
import { createClient } from "redis";
import { clients } from "../../support/redis/clients.ts";
import { startRedis } from "../../support/redis/server.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

const server = useRedis();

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

/** Starts three servers that have no cached scripts, and a quorum of them. */
async function startQuorum(resources: AsyncDisposableStack) {
  const servers = await Promise.all(
    [1, 2, 3].map(async () => resources.use(await startRedis())),
  );
  const members = await Promise.all(
    servers.map(async ({ url }) =>
      resources.use(await ordered[0].open(url)).client as IoredisClient
    ),
  );
  const quorum = redlock(members, { serverTimeoutMs: 20_000 });
  // A quorum doesn't wait for its slowest server, where a script can take two round trips.
  const untilIdle = () =>
    Promise.all(members.map(async (client) => {
      for (let trip = 0; trip < 3; trip++) await client.call("PING");
    }));
  return { servers, quorum, untilIdle };
}

test("on a quorum, an attempt doesn't overtake its owner's release", async () => {
  await using resources = new AsyncDisposableStack();
  const { servers, quorum, untilIdle } = await startQuorum(resources);
  const [first, second] = [handle(quorum), handle(quorum)];
  assert(await first.acquire());
  for (const each of servers) await each.command("SET", "other", "rival");
  assert(!await new DistributedLock(quorum, "other", OWNER, 60).acquire());
  await untilIdle();
  assertEquals(await Promise.all([first.release(), second.acquire()]), [
    true,
    true,
  ]);
  await untilIdle();
  for (const each of servers) {
    assertEquals(await each.command("GET", "k"), OWNER);
  }
  assert(await second.release());
  await untilIdle();
});

test("on a quorum, a generated owner sends only the hash of its release script", async () => {
  await using resources = new AsyncDisposableStack();
  const { servers: [first], quorum, untilIdle } = await startQuorum(resources);
  await withLock(quorum, "k", untilIdle).then(untilIdle);
  await withLock(
    quorum,
    "k",
    () => untilIdle().then(() => first.command("CONFIG", "RESETSTAT")),
  ).then(untilIdle);
  const stats = String(await first.command("INFO", "commandstats"));
  assertEquals(stats.match(/eval\w*:calls=\d+/g), ["evalsha:calls=1"]);
});
