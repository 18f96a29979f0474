/** The next primary has missed a grant, so it still has the request in its queue. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  type IoredisClient,
  LockLostError,
  type LockTarget,
  redis,
} from "@dreamer/utils/lock";
import { clients } from "../support/clients.ts";
import { startProxy } from "../support/proxy.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";

const LATE = { allowTimers: "who waited listens on for a second" };
const WAITING = { ttl: 600, waitMs: 600_000 };
const QUEUE = "{k}:line";

function queueOf(server: RedisServer): Promise<string[]> {
  return server.command("ZRANGE", QUEUE, 0, -1) as Promise<string[]>;
}

/** The request that waits for a notification; the first of a client may not. */
async function requestAt(server: RedisServer): Promise<string> {
  let request = "";
  await until("it waits", async () => {
    [request = ""] = await queueOf(server);
    return /@[0-9a-f]/.test(request);
  });
  return request;
}

/** Each learns that `lock` is lost, after it has called `failOver`. */
const ENDS: Record<
  string,
  (
    on: LockTarget,
    lock: DistributedLock,
    failOver: () => Promise<void>,
  ) => Promise<void>
> = {
  async "resume() fails"(on, lock, failOver) {
    const json = lock.toJSON();
    await failOver();
    await assertRejects(() => DistributedLock.resume(on, json), LockLostError);
  },
  async "the resumed lock is released"(on, lock, failOver) {
    const resumed = await DistributedLock.resume(on, lock.toJSON());
    await failOver();
    assertEquals(await resumed.release(), false);
  },
  async "it is given up without an answer"(on, lock, failOver) {
    const { key, owner } = lock.toJSON();
    await failOver();
    redis(on as IoredisClient).discard({ key, owner, ttlMs: 600_000 });
  },
  async "resume() gives it up halfway"(on, lock, failOver) {
    const { key, owner } = await DistributedLock.resume(on, lock.toJSON()).then(
      (it) => it.toJSON(),
    );
    await failOver();
    redis(on as IoredisClient).discard({ key, owner, ttlMs: 600_000 });
  },
  async "another handle releases it"(on, lock, failOver) {
    const { key, owner } = lock.toJSON();
    await failOver();
    const other = new DistributedLock(on, key, owner, 600);
    assertEquals(await other.release(), false);
  },
};

for (const [name, end] of Object.entries(ENDS)) {
  test(`the request of a lost lock is withdrawn when ${name}`, async () => {
    await using server = await startRedis();
    await using it = await clients[0].open(server.url);
    for (const fencing of [false, true]) {
      const first = await acquireLock(it.client, "k", { ttl: 600 });
      const waiting = acquireLock(it.client, "k", { ...WAITING, fencing });
      const request = await requestAt(server);
      await first.release();
      await end(it.client, await waiting, async () => {
        await server.command("SET", "k", "somebody", "EX", 600);
        await server.command("ZADD", QUEUE, 1, request);
      });
      await until("nobody waits", async () => !(await queueOf(server)).length);
      assertEquals(await server.command("GETSET", "k", ""), "somebody");
      await server.command("DEL", "k");
    }
  }, LATE);
}

test(
  "a request is withdrawn whose grant no replica has confirmed",
  async () => {
    await using primary = await startRedis();
    const from = ["--replicaof", primary.host, `${primary.port}`];
    await using next = await startRedis({ args: from });
    await using endpoint = await startProxy(primary.port);
    await using holder = await clients[0].open(primary.url);
    await using it = await clients[0].open(endpoint.url);
    const first = await acquireLock(holder.client, "k", { ttl: 600 });
    const end = new AbortController();
    const options = { ...WAITING, replicas: 1, signal: end.signal };
    const waiting = acquireLock(it.client, "k", options);
    const request = await requestAt(next);
    await next.command("REPLICAOF", "NO", "ONE");
    await first.release();
    await until(
      "it waits for a replica",
      () => /\bwait\b/i.test(endpoint.seen),
    );
    endpoint.moveTo(next.port);
    endpoint.cut();
    await until("only its new request is left", async () => {
      const all = await queueOf(next);
      return all.length === 1 && all[0] !== request;
    });
    // A late question puts the first one back, and it is granted.
    await until(
      "it can be notified",
      async () =>
        String(await next.command("PUBSUB", "CHANNELS")).includes("inbox"),
    );
    await next.command("ZADD", QUEUE, 1, request);
    await using moved = await clients[0].open(next.url);
    assert(
      await new DistributedLock(moved.client, "k", first.owner, 600).release(),
    );
    await until(
      "it is given back",
      async () => !request.endsWith(` ${await next.command("GET", "k")}`),
    );
    end.abort();
    await assertRejects(() => waiting);
  },
  LATE,
);

test(
  "a request that is granted again before replicas have it gets a new token",
  async () => {
    const args = ["--repl-diskless-sync-delay", "0"];
    await using primary = await startRedis({ args });
    await using next = await startRedis();
    await using it = await clients[0].open(primary.url);
    const options = { ...WAITING, replicas: 1, fencing: true };
    // Three, so that they share their questions.
    const waiting = ["a", "b", "k"].map((key) =>
      acquireLock(it.client, key, options)
    );
    const FENCES = ["{a}:fence", "{b}:fence", "{k}:fence"];
    const tokens = async () =>
      (await primary.command("MGET", ...FENCES) as string[]).map(Number);
    await until("all are granted", async () => (await tokens()).every(Boolean));
    const [a, b, k] = await tokens();
    // Somebody else has had the lock in between.
    await primary.command("INCRBY", "{k}:fence", 2);
    await next.command("REPLICAOF", primary.host, primary.port);
    const locks = await Promise.all(waiting);
    const [first, second, third] = locks.map((lock) => lock.fencingToken!);
    for (const lock of locks) await lock.release();
    assertEquals([first, second, third > k + 2], [a, b, true]);
  },
  LATE,
);
