/**
 * A server of a quorum votes for a lock by granting it. A clean-up on that server must never remove
 * the vote while the lock is held.
 */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type Backend,
  type CommandFunction,
  DistributedLock,
  LockBackendError,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Lock } from "@dreamer/utils/lock/upstash";
import { PostgresBackend } from "../../../../src/backends/postgres/backend.ts";
import { createAdapterOrThrow } from "../../../../src/backends/postgres/clients/detect.ts";
import { clients } from "../../../support/redis/clients.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { pgKind } from "../../../support/postgres/clients.ts";
import { startPostgres } from "../../../support/postgres/server.ts";
import { type RedisServer, startRedis } from "../../../support/redis/server.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

/** Returns a client that runs its first request for the key `k`, but loses the reply. */
function losingFirst(server: RedisServer): CommandFunction {
  let isLost = false;
  return async ([name, ...args]) => {
    const reply = await server.command(name, ...args);
    if (isLost || !args.includes("k")) return reply;
    isLost = true;
    throw new Error("The connection is lost");
  };
}

/** Acquires `k` while the third server's reply is lost, and checks that its vote stays. */
async function keepsVote(
  third: CommandFunction | Backend,
  hasVoted: () => Promise<boolean>,
): Promise<void> {
  const quorum = redlock([memory(), memory(), third]);
  const member = quorum.servers![2];
  const { tryAcquire } = member;
  let attempt: Promise<unknown> | undefined;
  member.tryAcquire = (claim) => attempt = tryAcquire.call(member, claim);
  const lock = await acquireLock(quorum, "k", { ttl: 600 });
  await assertRejects(() => attempt!, LockBackendError);
  await quorum.waitForDiscards!();
  assert(
    await hasVoted(),
    "the vote must stay, because an extension may count it",
  );
  assert(await lock.release());
  await until("the vote is released", async () => !await hasVoted());
}

test("Redis keeps a vote whose reply was lost, until the lock is released", async () => {
  await using server = await startRedis();
  const hasVoted = async () => await server.command("EXISTS", "k") === 1;
  await keepsVote(losingFirst(server), hasVoted);
});

test("PostgreSQL keeps a vote whose reply was lost, until the lock is released", async () => {
  await using server = await startPostgres();
  await using app = await pgKind.open(server.url);
  const port = createAdapterOrThrow(app.client);
  const third = new PostgresBackend({
    ...port,
    async call(sql, ...values) {
      const reply = await port.call(sql, ...values);
      if (sql.includes(".acquire(")) throw new Error("Query read timeout");
      return reply;
    },
  });
  await keepsVote(third, async () => !!(await third.inspect("k")).owner);
  await third.waitForDiscards();
});

test("a vote whose reply was lost is released if there is no majority", async () => {
  await using server = await startRedis();
  const others = [memory(), memory()];
  for (const other of others) await acquireLock(other, "k");
  const quorum = redlock([...others, losingFirst(server)]);
  const options = { ttl: 600, throwOnFail: false } as const;
  assertEquals(await acquireLock(quorum, "k", options), null);
  await until("the server has run the attempt", async () => {
    const stats = String(await server.command("INFO", "commandstats"));
    return stats.includes("cmdstat_set");
  });
  await until(
    "the lock is free",
    async () => !await server.command("EXISTS", "k"),
  );
  // If the server stopped before its last reply, the clean-up would last for the whole lease.
  await quorum.waitForDiscards!();
});

test("a server that grants late keeps a lock that the same owner has acquired again", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const [, , slow] = servers;
  const after = (ms: number) =>
    new Promise<void>((go) => clock.setTimer(go, ms));
  const { tryAcquire, release } = slow;
  // The release overtakes the attempt, but its reply arrives last.
  slow.tryAcquire = (claim) =>
    after(10).then(() => tryAcquire.call(slow, claim));
  slow.release = (hold) => release.call(slow, hold).finally(() => after(50));
  const quorum = redlock(servers);
  const claim = { key: "k", owner: "worker", ttlMs: 60_000, isChosen: true };
  assert((await quorum.tryAcquire(claim)).granted);
  await quorum.release(claim);
  await clock.advance(20);
  assert((await quorum.tryAcquire(claim)).granted);
  await clock.advance(100);
  assertEquals((await slow.inquire(claim)).verdict, "done");
});

test("a server that grants after the first lease has ended keeps a lock that is being extended", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const [, down, slow] = servers;
  const { tryAcquire, extend } = slow;
  const back = new Promise<void>((go) => clock.setTimer(go, 1_010));
  slow.tryAcquire = (claim) => back.then(() => tryAcquire.call(slow, claim));
  slow.extend = (...args) => back.then(() => extend.apply(slow, args));
  const quorum = redlock(servers, { serverTimeoutMs: 500 });
  const lock = await acquireLock(quorum, "k", { ttl: 1 });
  await clock.advance(900);
  down.extend = () => new Promise(() => {});
  const extending = quorum.extend([{
    key: "k",
    owner: lock.owner,
    ttlMs: 60_000,
  }]);
  await clock.advance(200);
  assertEquals(await extending, ["done"]);
  assertEquals((await slow.inquire(lock)).verdict, "done");
});

test("a server that grants late keeps a lock whose lease is shortened and then extended", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const [first, second, slow] = servers;
  const after = (ms: number) =>
    new Promise<void>((go) => clock.setTimer(go, ms));
  const { tryAcquire } = slow;
  slow.tryAcquire = (claim) =>
    after(400).then(() => tryAcquire.call(slow, claim));
  const quorum = redlock(servers, { serverTimeoutMs: 5_000 });
  const { key, owner } = await acquireLock(quorum, "k", { ttl: 30 });
  // The shorter extension gets its replies quickly, and the longer one much later.
  for (const server of [first, second]) {
    server.extend = ([{ ttlMs }]) =>
      after(ttlMs < 1_000 ? 10 : 1_000).then(() => ["done"]);
  }
  slow.extend = () => new Promise(() => {});
  const both = [100, 60_000].map((ttlMs) =>
    quorum.extend([{ key, owner, ttlMs }])
  );
  await clock.advance(1_100);
  await Promise.all(both);
  assertEquals((await slow.inquire({ key, owner })).verdict, "done");
});

test("a release is not repeated if its owner has acquired the lock again", async () => {
  await using server = await startRedis();
  await using third = await clients[0].open(server.url);
  const quorum = redlock([memory(), memory(), third.client]);
  const has = (key: string) => server.command("EXISTS", key);
  const take = async (key: string) => {
    const lock = await acquireLock(quorum, key, { ttl: 600 });
    await until("the server has voted", () => has(key));
    await lock.release();
    await until("the lock is free", async () => !await has(key));
    return lock.owner;
  };
  assert(
    await new DistributedLock(quorum, "k", await take("k"), 600).acquire(),
  );
  // As if the server had missed that release.
  await server.command("SET", "last", await take("last"));
  await server.command("CLIENT", "KILL", "TYPE", "normal");
  await until("releases are repeated", async () => !await has("last"));
  await quorum.waitForDiscards!();
  assertEquals(await has("k"), 1);
});

test("a server that replies late keeps a lock that was extended, even after a renewal with a shorter lease", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const [, , slow] = servers;
  const { tryAcquire } = slow;
  const back = new Promise<void>((go) => clock.setTimer(go, 5_000));
  slow.tryAcquire = (claim) => tryAcquire.call(slow, claim).finally(() => back);
  const quorum = redlock(servers);
  const { key, owner } = await acquireLock(quorum, "k", { ttl: 3 });
  await quorum.extend([{ key, owner, ttlMs: 60_000 }]);
  await quorum.extend([{ key, owner, ttlMs: 3_000 }], true);
  await clock.advance(5_100);
  assertEquals((await slow.inquire({ key, owner })).verdict, "done");
});

test("a uuid that is used again keeps its votes while a server is unresponsive", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  servers[2].rename = () => new Promise(() => {});
  const lock = new Lock({
    id: "k",
    redis: redlock(servers),
    retry: { attempts: 1, delay: 0 },
  });
  assert(await lock.acquire({ uuid: "worker" }));
  await lock.release();
  assert(await lock.acquire({ uuid: "worker" }));
  await settle();
  assertEquals(await lock.getStatus(), "ACQUIRED");
});

test("two holds are not confused when their owner and key concatenate to the same string", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const back = new Promise<void>((go) => clock.setTimer(go, 20));
  for (const server of servers) {
    const { tryAcquire } = server;
    server.tryAcquire = (claim) =>
      back.then(() => tryAcquire.call(server, claim));
  }
  const quorum = redlock(servers);
  const ours = { owner: "worker-1", key: "12", ttlMs: 60_000 };
  const attempt = quorum.tryAcquire(ours);
  await quorum.release({ owner: "worker-11", key: "2" });
  await clock.advance(100);
  assert((await attempt).granted);
  assertEquals((await quorum.inquire(ours)).verdict, "done");
});
