/**
 * Runs the Redis backend's scripts on a real server, in states that the public API can't set up.
 */
import { assert, assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  type Backend,
  type LockTarget,
  redis,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../../src/backends/redis/clients/ioredis.ts";
import type { QueueRequest } from "../../../../src/core/backend/server_queue.ts";
import { memory } from "@dreamer/utils/lock/memory";
import {
  ENQUEUE,
  RELEASE_TO_NEXT,
} from "../../../../src/backends/redis/lua/queue_scripts.ts";
import { generateOwner } from "../../../../src/core/common/owners.ts";
import { allClients, runtimeClients } from "../../../support/redis/clients.ts";
import { claimOf, direct } from "../../../support/redis/direct.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { useRedis } from "../../../support/servers.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

/** `memory()`, in the same form as the Redis clients. */
const IN_MEMORY = {
  name: "memory",
  open: () =>
    Promise.resolve({
      client: memory(),
      [Symbol.asyncDispose]: () => Promise.resolve(),
    }),
};

/** The client for tests that don't depend on a particular one. */
const [ioredis] = allClients;
const kinds = runtimeClients.filter(({ name }) =>
  ["ioredis", "redis", "bun"].includes(name)
);

const server = useRedis();

/** Returns a new backend for a Redis client. `memory()` already is a backend. */
function backendOf(name: string, client: LockTarget): Backend {
  return name === "memory" ? client as Backend : redis(client as IoredisClient);
}

test("a new waiter is queued last, even after the clock was set back", async () => {
  await using it = await ioredis.open(server.url);
  const { queue } = redis(it.client as IoredisClient);
  const key = "set back";
  const beside = `{${key}}:line`;
  const request = { key, ttlMs: 30_000, fencing: false };
  await server.command("SET", key, "somebody", "PX", 60_000);
  // A ticket from a time when the server's clock was far ahead.
  const ahead = 2 ** 52;
  const before = `30000 0 ${generateOwner()}`;
  await server.command("ZADD", beside, String(ahead), before);
  const tickets: (number | undefined)[] = [];
  for (let place = 2; place < 5; place++) {
    const [reply] = await queue!.enqueue([{
      ...request,
      owner: generateOwner(),
    }]);
    assert(!(reply instanceof Error) && !reply.granted);
    assertEquals(reply.position, place);
    tickets.push(reply.ticket);
  }
  assertEquals(tickets, [ahead + 1, ahead + 2, ahead + 3]);
  await server.command("DEL", key, beside);
});

test("a queue that no one polls expires", async () => {
  await using it = await ioredis.open(server.url);
  const { queue } = redis(it.client as IoredisClient);
  const key = "forgotten";
  const beside = `{${key}}:line`;
  const request = {
    key,
    owner: generateOwner(),
    ttlMs: 30_000,
    fencing: false,
  };
  const leftMs = async () => Number(await server.command("PTTL", beside));
  await server.command("SET", key, "somebody", "PX", 60_000);
  await queue!.enqueue([request]);
  assert(await leftMs() > 0, "it is there for ever");
  await server.command("PEXPIRE", beside, 500);
  // Each request extends the queue's expiry.
  await queue!.enqueue([request]);
  assert(await leftMs() > 5_000);
  await server.command("DEL", key, beside);
});

test("a queue that a release has created expires", async () => {
  const backend = direct(server);
  const key = "fewer permits";
  const holders = [1, 2, 3].map(() => claimOf(key, 3));
  for (const each of holders) await backend.tryAcquireShared(each, false);
  const request = { ...claimOf(key, 2), fencing: false };
  const { next } = await backend.queue.release(holders[0], request);
  assertEquals(next?.granted, false);
  const leftMs = Number(await server.command("PTTL", `{${key}}:line`));
  assert(leftMs > 0, "it is there for ever");
});

test("a withdrawal is retried for longer than the requested lease", async () => {
  await using it = await ioredis.open(server.url);
  const client = it.client as unknown as Redis;
  let fails = 0;
  const { queue } = redis(async ([command, ...words]) => {
    if (fails-- > 0) throw new Error("Connection is closed.");
    return await client.call(command, ...words);
  });
  const key = "left late";
  await server.command("SET", key, "somebody", "PX", 60_000);
  const [brief, other] = [1, 30_000].map((ttlMs) => ({
    key,
    owner: generateOwner(),
    ttlMs,
    fencing: false,
  }));
  // The other waiter keeps the queue from expiring.
  await queue!.enqueue([brief, other]);
  fails = 3;
  queue!.withdraw(brief);
  const size = () => server.command("ZCARD", `{${key}}:line`);
  await until("the waiter has left the queue", async () => await size() === 1);
  assert(fails <= 0, "nothing has failed");
  await server.command("DEL", key, `{${key}}:line`);
});

test("a skipped waiter that returns gets its position back", async () => {
  await using it = await ioredis.open(server.url);
  const { queue } = redis(it.client as IoredisClient);
  const key = "passed over";
  const beside = `{${key}}:line`;
  const [first, second] = [1, 2].map(() => ({
    key,
    owner: generateOwner(),
    ttlMs: 30_000,
    fencing: false,
  }));
  const enqueue = async (request: QueueRequest) => {
    const [reply] = await queue!.enqueue([request]);
    assert("granted" in reply);
    return reply;
  };
  await server.command("SET", key, "somebody", "PX", 60_000);
  const before = await enqueue(first);
  await enqueue(second);
  assert(!before.granted);
  const { ticket } = before;
  const passOver = () =>
    server.command("ZREM", beside, `30000 0 ${first.owner}`);
  await passOver();
  const back = await enqueue({ ...first, ticket });
  assert(!back.granted);
  assertEquals(
    [back.ticket, back.position, back.wasDropped],
    [ticket, 1, true],
  );
  const again = await enqueue({ ...first, ticket });
  assertEquals(!again.granted && again.wasDropped, false);
  await passOver();
  await server.command("DEL", key);
  assertEquals((await enqueue({ ...first, ticket })).granted, true);
  await server.command("DEL", key, beside);
});

for (const { name, open } of [IN_MEMORY, ...kinds]) {
  test(`${name}: a waiter that is enqueued by a release goes to the end of the queue`, async () => {
    await using it = await open(server.url);
    const backend = backendOf(name, it.client);
    const queue = backend.queue!;
    const key = `next by ${name}`;
    const [hold, other, next] = [1, 2, 3].map(() => ({
      key,
      owner: generateOwner(),
      ttlMs: 30_000,
      fencing: false,
    }));
    assert((await backend.tryAcquire(hold)).granted);
    const [before] = await queue.enqueue([other]);
    assert("granted" in before && !before.granted);
    const release = await queue.release(hold, next);
    assertEquals(release.verdict, "done");
    const behind = release.next;
    assert(behind !== undefined && !behind.granted);
    assertEquals(behind.position, 1);
    assert(behind.ticket! > before.ticket!);
    assertEquals((await backend.inquire(other)).verdict, "done");
    // With no other waiter, the request is granted by the release that it comes with.
    assertEquals((await queue.release(other, undefined)).verdict, "done");
    const last = await queue.release(next, hold);
    assert(last.next?.granted);
    assertEquals(await backend.release(hold), "done");
  });
}

test("a release through a minimal client finds the queue behind a prefix", async () => {
  await using it = await ioredis.open(server.url);
  const client = it.client as unknown as Redis;
  const [key, queue] = ["app:k", "app:{k}:line"];
  const hold = { key: "k", owner: "me" };
  // A wrapper that adds its prefix to the keys, but not to the arguments.
  const wrapper = {
    set: () => Promise.resolve(null),
    get: () => Promise.resolve(null),
    del: () => Promise.resolve(0),
    eval: (lua: string, count: number, ...words: string[]) => {
      const keys = words.slice(0, count).map((key) => `app:${key}`);
      return client.eval(lua, count, ...keys, ...words.slice(count));
    },
  };
  await client.set(key, "me");
  await client.zadd(queue, 1, `30000 0 ${generateOwner()}`);
  assertEquals(await redis(wrapper).release(hold), "done");
  // The lock went to the waiter.
  assert(await client.get(key) !== "me" && await client.exists(key) === 1);
  await client.del(key, queue);
});

test("prolong() gives no expiry to a key that has none", async () => {
  await using it = await ioredis.open(server.url);
  const on = redis(it.client as IoredisClient);
  const claim = { key: "without end", owner: generateOwner(), ttlMs: 5_000 };
  await on.tryAcquire(claim);
  await server.command("PERSIST", claim.key);
  for (const byMs of [1_000, -1_000]) {
    const standing = await on.prolong!(claim, byMs);
    assertEquals([standing.verdict, standing.leftMs], ["done", Infinity]);
  }
  assertEquals(await server.command("PTTL", claim.key), -1);
  assertEquals(await on.release(claim), "done");
});

test("a writer's renewal reports a reader's lock as taken, even if both are renewed together", async () => {
  const backend = direct(server);
  const [writer, reader] = [claimOf("together"), claimOf("together", Infinity)];
  await backend.tryAcquireShared(reader, false);
  assertEquals(await backend.extend([writer, reader], true), ["taken", "done"]);
  await backend.release(reader);
});

const DAY_MS = 86_400_000;

test("the fencing counter of a queued request expires in a day", async () => {
  await using server = await startRedis();
  const client = new Redis(server.url);
  const { queue } = redis(client);
  const request = {
    key: "k",
    owner: generateOwner(),
    ttlMs: 10_000,
    fencing: true,
  };
  // The first request is granted the lock, and the second is issued a new token.
  for (let times = 0; times < 2; times++) {
    const [turn] = await queue!.enqueue([request]);
    assert("granted" in turn && turn.granted);
    const leftMs = Number(await server.command("PTTL", "{k}:fence"));
    assert(leftMs > DAY_MS - 60_000 && leftMs <= DAY_MS, `${leftMs} ms`);
    await server.command("DEL", "{k}:fence");
  }
  client.disconnect();
});

/**
 * Starts a server on which "k" has a holder, and `count` dead waiters that used to poll. Their poll
 * times expire soon.
 */
async function withDead(count: number, holder = generateOwner()) {
  const server = await startRedis();
  const { command } = server;
  await command("SET", "k", holder, "PX", 60_000);
  const dead = Array.from({ length: count }, () => [1, requestOf()]).flat();
  await command("ZADD", "{k}:line", ...dead);
  await command("ZADD", "{k}:asked", ...dead);
  await command("PEXPIRE", "{k}:asked", 9_000);
  const keys = ["k", "{k}:line", "{k}:fence", "{k}:holders"];
  return Object.assign(server, {
    holder,
    run: ({ lua }: { lua: string }, ...args: string[]) =>
      command("EVAL", lua, keys.length, ...keys, ...args),
    async areNotesKept() {
      const notesMs = Number(await command("PTTL", "{k}:asked"));
      return notesMs > Number(await command("PTTL", "{k}:line"));
    },
  });
}

const requestOf = (inbox?: string) =>
  `60000 0 ${generateOwner(undefined, inbox)}`;

test("a dead writer that polled does not keep a reader out", async () => {
  await using server = await withDead(1, `${generateOwner()}&`);
  await using client = await ioredis.open(server.url);
  const reader = await acquireLock(client.client, "k", { shared: true });
  assertEquals(await reader.release(), true);
});

test("the server remembers when dead waiters last polled after another waiter joins and leaves", async () => {
  await using server = await withDead(1);
  const request = requestOf("abc");
  await server.run(ENQUEUE, request, "", "");
  await server.run(RELEASE_TO_NEXT, generateOwner(), "", "", request);
  assert(await server.areNotesKept());
});

test("the server remembers when dead waiters last polled if there are too many to remove in one call", async () => {
  await using server = await withDead(101);
  await server.run(ENQUEUE, requestOf("abc"), "2", "");
  assert(await server.areNotesKept());
});

test("a waiter that is enqueued by a release counts as having polled", async () => {
  await using server = await withDead(1);
  await server.run(RELEASE_TO_NEXT, server.holder, "", requestOf(), "");
  assertEquals(await server.command("ZCOUNT", "{k}:asked", 2, "+inf"), 1);
});

test("a waiter's poll time is removed when a release grants it the lock", async () => {
  for (const isNextOfTheRelease of [false, true]) {
    await using server = await withDead(1);
    await server.command("DEL", "{k}:line", "{k}:asked");
    const request = requestOf();
    await server.run(ENQUEUE, request, "", "");
    assertEquals(await server.command("ZCARD", "{k}:asked"), 1);
    // A poll can overtake the release that enqueues the same request. The reply to that release
    // grants the lock, so the waiter never polls again.
    const next = isNextOfTheRelease ? request : "";
    await server.run(RELEASE_TO_NEXT, server.holder, "", next, "");
    assertEquals(await server.command("KEYS", "*"), ["k"]);
  }
});
