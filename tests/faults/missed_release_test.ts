/** Locks that were released, and that the server still has after a failover or a crash. */
import { once } from "node:events";
import { createConnection } from "node:net";

import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  type IoredisClient,
  redis,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { allClients, clients, type OpenClient } from "../support/clients.ts";
import { type Proxy, startProxy } from "../support/proxy.ts";
import { GROUP, startGroup } from "../support/redis_sentinel.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { sentinelClients } from "../support/sentinel_clients.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";

/** One lock of each kind for each client. The leases are far longer than the test. */
async function acquireSome(
  all: readonly OpenClient[],
): Promise<DistributedLock[]> {
  const ttl = 600;
  const locks = await Promise.all(all.flatMap(({ client }, i) => [
    acquireLock(client, `tried:${i}`, { ttl }),
    acquireLock(client, `waited:${i}`, { ttl, waitMs: 5_000 }),
    acquireLock(client, `shared:${i}`, { ttl, permits: 2 }),
  ]));
  assertEquals(locks.length, all.length * 3);
  return locks;
}

async function release(locks: readonly DistributedLock[]): Promise<void> {
  for (const lock of locks) assert(await lock.release());
}

async function allAreFree(
  server: { command(...args: string[]): Promise<unknown> },
  locks: readonly DistributedLock[],
): Promise<void> {
  const keys = locks.map(({ key }) => key);
  await until(
    "all are free",
    async () => await server.command("EXISTS", ...keys) === 0,
  );
}

test("locks are released that the next primary still has", async () => {
  await using group = await startGroup();
  const all = await Promise.all(sentinelClients.map(({ open }) => open(group)));
  try {
    const locks = await acquireSome(all);
    await group.replicated();
    await group.part();
    await release(locks);
    await group.sentinel.command("SENTINEL", "FAILOVER", GROUP);
    await until("clients are sent there", async () => {
      const asked = ["GET-MASTER-ADDR-BY-NAME", GROUP];
      const address = await group.sentinel.command("SENTINEL", ...asked);
      return String(address).endsWith(`,${group.replica.port}`);
    });
    // Sentinel does it some seconds later.
    await group.primary.command("CLIENT", "KILL", "TYPE", "normal");
    await allAreFree(group.replica, locks);
  } finally {
    await Promise.all(all.map((it) => it.close()));
  }
});

test("locks are released that a server has from an older snapshot", async () => {
  await using server = await startRedis();
  const kinds = allClients.filter(({ name }) => /^(io)?redis3?$/.test(name));
  const all = await Promise.all(kinds.map(({ open }) => open(server.url)));
  try {
    const locks = await acquireSome(all);
    await server.command("SAVE");
    await release(locks);
    await server.kill();
    await server.restart();
    await allAreFree(server, locks);
  } finally {
    await Promise.all(all.map((it) => it.close()));
  }
});

test("an older snapshot brings back no resumed lock, and none of an aborted call", async () => {
  await using server = await startRedis();
  await using wire = await startProxy(server.port);
  await using it = await clients[0].open(wire.url);
  const handed = await acquireLock(it.client, "handed", { ttl: 600 });
  const end = new AbortController();
  const letGo = wire.keepBack("OK");
  const options = { ttl: 600, signal: end.signal };
  const aborted = acquireLock(it.client, "aborted", options).catch(() => {});
  await until("it is granted", () => server.command("EXISTS", "aborted"));
  await server.command("SAVE");
  end.abort();
  letGo();
  await aborted;
  await release([await DistributedLock.resume(it.client, handed.toJSON())]);
  const areFree = async () =>
    await server.command("EXISTS", "handed", "aborted") === 0;
  await until("both are free", areFree);
  await server.kill();
  await server.restart();
  await until("both are free again", areFree);
});

test("a lock is released that has its owner from before resume() again", async () => {
  await using server = await startRedis();
  await using it = await clients[0].open(server.url);
  const json = (await acquireLock(it.client, "k", { ttl: 600 })).toJSON();
  const lock = await DistributedLock.resume(it.client, json);
  // As after a failover to a replica that has missed the new owner.
  await server.command("SET", "k", json.owner, "EX", 600);
  assertEquals(await lock.release(), false);
  await allAreFree(server, [lock]);
});

test("a lock is kept whose resume() never got to the server", async () => {
  await using server = await startRedis();
  await using it = await clients[0].open(server.url);
  const backend = redis(it.client as IoredisClient);
  const handed = await acquireLock(backend, "handed", { ttl: 600 });
  const next = { key: "handed", owner: "next", ttlMs: 600_000 };
  await server.command("ACL", "SETUSER", "default", "-evalsha", "-eval");
  await assertRejects(() => backend.rename!(handed, next.owner));
  await server.command("ACL", "SETUSER", "default", "+@all");
  backend.discard(next);
  const last = await acquireLock(backend, "last", { ttl: 600 });
  await last.release();
  await server.command("SET", "last", last.owner);
  await server.command("CLIENT", "KILL", "TYPE", "normal");
  await allAreFree(server, [last]);
  await backend.discarded!();
  assertEquals(await server.command("GET", "handed"), handed.owner);
});

test("locks are released at the servers of a quorum", async () => {
  await using a = await startRedis();
  await using b = await startRedis();
  await using c = await startRedis();
  const servers = [a, b, c];
  const all = await Promise.all(servers.map(({ url }) => clients[0].open(url)));
  try {
    const quorum = redlock(all.map(({ client }) => client));
    const lock = await acquireLock(quorum, "k", { ttl: 600 });
    for (const server of servers) {
      await until("it has voted", () => server.command("EXISTS", "k"));
      await server.command("SAVE");
    }
    await release([lock]);
    for (const server of servers) {
      await allAreFree(server, [lock]);
      await server.kill();
      await server.restart();
      await allAreFree(server, [lock]);
    }
  } finally {
    await Promise.all(all.map((it) => it.close()));
  }
});

// There is no event for its reconnects, but who waits sees that it is away.
for (const { name, open } of allClients.filter(({ name }) => name === "bun")) {
  test(`${name}: locks are released from an older snapshot if somebody waits`, async () => {
    await using server = await startRedis();
    await using it = await open(server.url);
    const busy = await acquireLock(it.client, "busy", { ttl: 600 });
    const options = { ttl: 600, waitMs: 600_000 };
    const waiting = acquireLock(it.client, "busy", options);
    await until(
      "it waits",
      async () => await server.command("EXISTS", "{busy}:line"),
    );
    const locks = await acquireSome([it]);
    await server.command("SAVE");
    await release(locks);
    await server.kill();
    // As long as the client takes to notice it, and more.
    await new Promise((go) => setTimeout(go, 300));
    await server.restart();
    await allAreFree(server, locks);
    await busy.release();
    await (await waiting).release();
  });
}

/** Two servers behind one endpoint, which moves from the first to the second. */
interface Moved {
  readonly primary: RedisServer;
  readonly next: RedisServer;
  readonly endpoint: Proxy;
  /** Clients of the endpoint. */
  readonly all: readonly OpenClient[];
  /** Makes the second a primary, once it has all that the first has. */
  promote(): Promise<void>;
}

async function whileMoved(story: (it: Moved) => Promise<void>): Promise<void> {
  await using primary = await startRedis();
  const from = ["--replicaof", primary.host, `${primary.port}`];
  await using next = await startRedis({ args: from });
  await using endpoint = await startProxy(primary.port);
  const kinds = clients.filter(({ name }) => /^(io)?redis$/.test(name));
  const url = `redis://127.0.0.1:${endpoint.port}`;
  const all = await Promise.all(kinds.map(({ open }) => open(url)));
  const promote = async () => {
    // WAIT is about what came by the same connection, and what was before.
    await primary.command("SET", "replicated", "", "PX", 1);
    await until(
      "the next has it all",
      async () => await primary.command("WAIT", 1, 100) === 1,
    );
    await next.command("REPLICAOF", "NO", "ONE");
  };
  try {
    await story({ primary, next, endpoint, all, promote });
  } finally {
    await Promise.all(all.map((it) => it.close()));
  }
}

test("a request is not granted that the next primary still has", () =>
  whileMoved(async ({ primary, next, endpoint, all, promote }) => {
    const lines = await Promise.all(all.map(async ({ client }, i) => {
      const key = `line:${i}`;
      const acquire = () =>
        acquireLock(client, key, { ttl: 600, waitMs: 60_000, localTurns: 0 });
      const isWaitedFor = () => primary.command("EXISTS", `{${key}}:line`);
      // The first lock of a client is not that of a waiter.
      const free = await acquire();
      const waiting = acquire();
      await until("it is waited for", isWaitedFor);
      await free.release();
      const first = await waiting;
      const second = acquire();
      await until("it is waited for", isWaitedFor);
      return { key, first, second };
    }));
    await promote();
    for (const { first, second } of lines) {
      await first.release();
      await (await second).release();
    }
    await until("nobody is notified any more", async () => {
      const channels = await primary.command("PUBSUB", "CHANNELS");
      return (channels as unknown[]).length === 0;
    });
    // It hears what is meant for both, as a connection does that nobody reads any more.
    const deaf = createConnection(next.port, next.host);
    const inboxes = lines.map(({ first }) =>
      /@([0-9a-f]+\*?)/.exec(first.owner)![1]
    );
    const channels = inboxes.map((inbox) => `lock:inbox:${inbox}`);
    deaf.write(`SUBSCRIBE ${channels.join(" ")}\r\n`);
    await once(deaf, "data");
    endpoint.moveTo(next.port);
    endpoint.cut();
    const keys = lines.flatMap(({ key }) => [key, `{${key}}:line`]);
    await until(
      "nobody has them, and nobody waits",
      async () => await next.command("EXISTS", ...keys) === 0,
    );
    deaf.destroy();
  }));

test("a release that a replica refused is no loss at the next primary", () =>
  whileMoved(async ({ primary, next, endpoint, all, promote }) => {
    const locks = await acquireSome(all);
    await promote();
    await primary.command("REPLICAOF", next.host, next.port);
    const before = endpoint.requests.length;
    const releasing = Promise.allSettled(locks.map((lock) => lock.release()));
    // One attempt takes up to three requests, if the server does not know the script.
    const isRepeated = ({ owner }: { owner: string }) =>
      endpoint.requests.slice(before).filter((words) => words.includes(owner))
        .length > 3;
    await until("all are refused", () => locks.every(isRepeated));
    endpoint.moveTo(next.port);
    endpoint.cut();
    for (const [i, result] of (await releasing).entries()) {
      // The cut may leave one without an answer, which is told as it is.
      const wasLost = result.status === "fulfilled" && !result.value;
      assert(!wasLost, locks[i].key);
    }
  }));

test("a lock is kept that was released and acquired by the same owner", async () => {
  await using server = await startRedis();
  const kinds = clients.filter(({ name }) => /^(io)?redis$/.test(name));
  for (const { name, open } of kinds) {
    await using it = await open(server.url);
    const first = await acquireLock(it.client, name, { ttl: 600 });
    const again = new DistributedLock(it.client, name, first.owner, 600);
    assert(await again.acquire());
    assert(await again.release());
    assert(await again.acquire());
    const last = await acquireLock(it.client, "last", { ttl: 600 });
    assert(await last.release());
    // As if the server had missed that.
    await server.command("SET", "last", last.owner);
    await server.command("CLIENT", "KILL", "TYPE", "normal");
    await until(
      "the last is released again",
      async () => await server.command("EXISTS", "last") === 0,
    );
    assertEquals(await server.command("GET", name), first.owner);
  }
});

test("after a reconnect a few short scripts ask for the last releases", async () => {
  await using server = await startRedis();
  await using wire = await startProxy(server.port);
  await using opened = await clients[0].open(wire.url);
  const keys = Array.from({ length: 300 }, (_, i) => `many:${i}`);
  await Promise.all(keys.map((key) => withLock(opened.client, key, () => {})));
  await server.command("CONFIG", "RESETSTAT");
  await server.command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes");
  await withLock(opened.client, "another", () => {}, { waitMs: 40_000 });
  const stats = String(await server.command("INFO", "commandstats"));
  const calls = [...stats.matchAll(/_eval(?:sha)?:calls=(\d+)/g)]
    .map(([, count]) => Number(count));
  const sum = calls.reduce((a, b) => a + b, 0);
  assert(sum > 0 && sum < 30, `${sum} scripts`);
  // For a client that caches, the time of a script grows with the square of its keys.
  const counts = wire.requests.filter(([name]) => /^eval/i.test(name))
    .map(([, , keys]) => Number(keys));
  assertEquals(Math.max(...counts), 200);
});
