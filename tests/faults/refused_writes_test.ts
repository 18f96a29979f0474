/**
 * Servers that answer reads and refuse writes: a replica that is behind, which clients
 * may reach for a moment after a failover, and a server that is out of memory.
 */
import { assert, assertEquals } from "@std/assert";
import { mkdirSync } from "node:fs";

import { once } from "@dreamer/utils/lock";
import { LockBackendError } from "../../src/core/common/errors.ts";
import { claimOf, direct } from "../support/direct.ts";
import { freePort } from "../support/ports.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test } from "../support/test.ts";
import { until } from "../support/until.ts";

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

test("a replica is not believed that a lock is free, taken or lost", async () => {
  const backend = direct(server);
  await backend.tryAcquire(claimOf("taken"));
  await backend.tryAcquireShared(claimOf("shared", 9), false);
  for (let i = 0; i < 2; i++) {
    await backend.tryAcquireShared(claimOf("several", 9), false);
  }
  // The replica of a primary that is gone keeps its data, and knows no newer locks.
  await server.command("REPLICAOF", "127.0.0.1", await freePort());
  const result = {
    id: "1",
    text: "1",
    keepMs: 1_000,
    spareMs: 1_000,
    before: undefined,
  };
  const asks: string[] = [];
  const answers: Promise<unknown>[] = [];
  for (const key of ["free", "taken", "shared", "several"]) {
    for (const permits of [0, 9]) {
      const claim = claimOf(key, permits);
      const all: Record<string, () => Promise<unknown>> = {
        release: () => backend.release(claim),
        extend: () => backend.extend([claim]).then(([answer]) => answer),
        renew: () => backend.extend([claim], true).then(([answer]) => answer),
        shorten: () => backend.shorten(claim),
        prolong: () => backend.prolong(claim, 1_000),
        inquire: () => backend.inquire(claim),
        rename: () => backend.rename(claim, claimOf(key, permits).owner),
        "store a result": () => backend.results.write(claim, result),
      };
      if (permits === 0) {
        all["release at a quorum"] = () => backend.releaseAsMember(claim);
        all["raise a token"] = () => backend.raiseFence(claim, 7);
        all["acquire several"] = () =>
          backend.tryAcquireAll([claim, claimOf("other")], false);
      }
      for (const [name, ask] of Object.entries(all)) {
        asks.push(`${name}: ${key}, ${permits} permits`);
        answers.push(ask().catch((error) => error));
      }
    }
  }
  asks.push("read a result", "release by force");
  answers.push(
    backend.results.read("free").catch((error) => error),
    backend.forceRelease("free").catch((error) => error),
  );
  const wrong = (await Promise.all(answers)).flatMap((answer, i) =>
    answer instanceof LockBackendError && answer.reply === "READONLY"
      ? []
      : [`${asks[i]}: ${JSON.stringify(answer)}`]
  );
  await server.command("REPLICAOF", "NO", "ONE");
  assertEquals(wrong, []);
});

test("a replica is not believed that a lock is held", async () => {
  const backend = direct(server);
  const claims = [claimOf("held"), claimOf("held by 2", 2)];
  await backend.tryAcquire(claims[0]);
  await backend.tryAcquireShared(claimOf("held by 2", 2), false);
  await backend.tryAcquireShared(claims[1], false);
  const ask = () =>
    Promise.all(
      claims.map((claim) =>
        backend.inquire(claim).then((it) => it.verdict, (error) => error.reply)
      ),
    );
  // It may have missed that the lease was made shorter.
  await server.command("REPLICAOF", "127.0.0.1", await freePort());
  const ofReplica = await ask();
  await server.command("REPLICAOF", "NO", "ONE");
  assertEquals(ofReplica, ["READONLY", "READONLY"]);
  // Asking changes nothing.
  for (let i = 0; i < 2; i++) assertEquals(await ask(), ["done", "done"]);
});

test("a full server renews, passes on and releases all kinds of locks", async () => {
  const backend = direct(server);
  const queue = backend.queue!;
  const requestOf = (key: string, permits = 0) => ({
    ...claimOf(key, permits),
    fencing: false,
  });
  const one = claimOf("full:one");
  const several = [1, 2].map(() => claimOf("full:several", 2));
  await backend.tryAcquire(one);
  for (const each of several) await backend.tryAcquireShared(each, false);
  const waiter = { ...requestOf("full:one"), fencing: true };
  const third = requestOf("full:several", 2);
  const positions = await queue.enqueue([waiter, third]);
  assertEquals(positions.map((it) => "granted" in it && it.granted), [
    false,
    false,
  ]);
  await server.command("CONFIG", "SET", "maxmemory-policy", "noeviction");
  await server.command("CONFIG", "SET", "maxmemory", 1);
  try {
    const refused = await server.command("SET", "x", 1).catch(String);
    assert(String(refused).includes("OOM"), `${refused}`);
    const held = [one, ...several];
    assertEquals(await backend.extend(held), ["done", "done", "done"]);
    for (const each of held) {
      const { verdict, leftMs } = await backend.shorten({
        ...each,
        ttlMs: 30_000,
      });
      assertEquals(verdict, "done");
      assert(leftMs <= 30_000 && leftMs > 20_000, `${leftMs} ms`);
    }
    const heir = claimOf("full:one");
    assertEquals(await backend.rename(one, heir.owner), "done");
    const sharer = claimOf("full:several", 2);
    assertEquals(await backend.rename(several[0], sharer.owner), "done");
    // Those who wait keep their positions, and are granted the lock.
    const again = await queue.enqueue([waiter, third]);
    assertEquals(again.map((it) => "position" in it && it.position), [1, 1]);
    const next = requestOf("full:one");
    const release = await queue.release(heir, next);
    assertEquals([release.verdict, release.next?.granted], ["done", false]);
    assertEquals((await backend.inquire(waiter)).verdict, "done");
    assertEquals(await backend.release(sharer), "done");
    assertEquals((await backend.inquire(third)).verdict, "done");
    // A result that is there already can be stored: the work is done.
    const result = {
      id: "1",
      text: "1",
      keepMs: 9_000,
      spareMs: 9_000,
      before: undefined,
    };
    assertEquals(await backend.results.write(waiter, result), "done");
    assertEquals(await backend.results.forget("full:one"), true);
    for (const each of [waiter, next, several[1], third]) {
      assertEquals(await backend.release(each), "done");
    }
    assertEquals(await server.command("EXISTS", "full:one", "full:several"), 0);
  } finally {
    await server.command("CONFIG", "SET", "maxmemory", 0);
  }
});

test("a server whose disk is full says so to a question, as waiters of a quorum ask", async () => {
  await using full = await startRedis();
  const backend = direct(full);
  await backend.inquire(claimOf("k"));
  const [, dir] = await full.command("CONFIG", "GET", "dir") as string[];
  // No snapshot can take the place of a directory.
  mkdirSync(`${dir}/dump.rdb`);
  await full.command("CONFIG", "SET", "save", "3600 1");
  await full.command("BGSAVE");
  await until(
    "it has failed",
    async () =>
      String(await full.command("INFO", "persistence")).includes(
        "bgsave_status:err",
      ),
  );
  const error = await backend.inquire(claimOf("k")).catch((error) => error);
  await full.command("CONFIG", "SET", "save", "");
  assertEquals(error.reply, "MISCONF");
});

test("once() does not run because a replica lacks the last result", async () => {
  await using primary = await startRedis();
  await using behind = await startRedis();
  let runs = 0;
  const job = () => ++runs;
  const at = (server: typeof primary) => (args: string[]) =>
    server.command(...args as [string]);
  await once(at(behind), "k", () => "not kept");
  await behind.command("REPLICAOF", "127.0.0.1", await freePort());
  await once(at(primary), "k", job, { keep: 600 });
  // As in a pool: two reads get the connection that stayed at the former primary.
  let reads = 0;
  const pool = (args: string[]) => {
    const isRead = args[2] === "1" && args[3] === "{k}:result";
    return at(isRead && reads++ < 2 ? behind : primary)(args);
  };
  assertEquals([await once(pool, "k", job, { keep: 600 }), runs], [1, 1]);
});
