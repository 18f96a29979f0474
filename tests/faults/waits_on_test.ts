/** Callers whom the server has answered go on if their connection breaks. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { createClient } from "redis";

import {
  acquireLock,
  lead,
  LockBackendError,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { Lock } from "@dreamer/utils/lock/upstash";
import { runtimeClients } from "../support/clients.ts";
import { areInLine } from "../support/line.ts";
import { startProxy } from "../support/proxy.ts";
import { startRedis } from "../support/redis_server.ts";
import { test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";

/** Requests that only come once the server has answered another one of the call. */
const LOST: readonly [what: string, key: string][] = [
  ["the first attempt", "once-waits-on"],
  ["the request to be told", "{once-waits-on}:line"],
  ["the result", "{once-waits-on}:result"],
];

for (const { name, open } of runtimeClients) {
  // Others send again by themselves, or poll.
  if (!["ioredis", "redis", "bun"].includes(name)) continue;
  test(
    `${name}: those who wait go on if the request for the next of them is lost`,
    async () => {
      await using server = await startRedis();
      await using wire = await startProxy(server.port);
      await using here = await open(wire.url);
      await using there = await open(server.url);
      const key = "waits-on";
      const patient = { ttl: 20, waitMs: 20_000 };
      let isLost = false;
      let waiting: Promise<unknown>[] = [];
      await withLock(there.client, key, async () => {
        const first = withLock(here.client, key, async () => {
          wire.hangUpOn((words) =>
            !isLost && (isLost = words.includes(`{${key}}:line`))
          );
          await until("the request is lost", () => isLost);
        }, patient);
        await until("it waits", async () => {
          const line = await server.command("ZRANGE", `{${key}}:line`, 0, -1);
          return areInLine(line, 1);
        });
        waiting = [first, withLock(here.client, key, () => {}, patient)];
      });
      await Promise.all(waiting);
      await timersEnd();
    },
  );

  test(`${name}: who was told READONLY goes on if the connection breaks`, async () => {
    await using primary = await startRedis();
    await using former = await startRedis({
      args: ["--replicaof", "127.0.0.1", "1"],
    });
    await using wire = await startProxy(former.port);
    await using here = await open(wire.url);
    const key = "moves-on";
    const asks = () =>
      wire.requests.filter((words) => words.includes(`{${key}}:line`)).length;
    const calling = withLock(here.client, key, () => "done", {
      ttl: 20,
      waitMs: 20_000,
    });
    calling.catch(() => {});
    await until("it was told twice", () => asks() > 2);
    wire.moveTo(primary.port);
    let isLost = false;
    wire.hangUpOn((words) =>
      !isLost && (isLost = words.includes(`{${key}}:line`))
    );
    assertEquals(await calling, "done");
    assertEquals(isLost, true);
    await timersEnd();
  });

  test(`${name}: who has waited for one of several keys goes on if the request for the next is lost`, async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    await using here = await open(wire.url);
    await using there = await open(server.url);
    const keys = ["several-on:1", "several-on:2"];
    let isLost = false;
    let waiting: Promise<unknown> = Promise.resolve();
    await withLock(there.client, keys[0], async () => {
      waiting = withLock(here.client, keys, () => "done", {
        ttl: 20,
        waitMs: 20_000,
      });
      waiting.catch(() => {});
      await until("it waits", async () => {
        return await server.command("ZCARD", `{${keys[0]}}:line`) === 1;
      });
      wire.hangUpOn((words) => !isLost && (isLost = words.includes(keys[1])));
    }, { ttl: 20 });
    assertEquals(await waiting, "done");
    assertEquals(isLost, true);
    await timersEnd();
  });

  test(`${name}: who has waited for several keys has them if the last answer is lost`, async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    await using here = await open(wire.url);
    await using there = await open(server.url);
    const keys = ["whole-on:1", "whole-on:2"];
    const holder = await acquireLock(there.client, keys[1], { ttl: 60 });
    const options = { ttl: 20, waitMs: 20_000 };
    const waiting = acquireLock(here.client, keys, options);
    waiting.catch(() => {});
    await until("it waits", async () => {
      return await server.command("ZCARD", `{${keys[1]}}:line`) === 1;
    });
    // They are extended together, as half of the first lease may be over.
    const isLost = wire.dropRepliesAfter((words) => words.includes(keys[0]));
    await holder.release();
    assertEquals(await (await waiting).release(), true);
    await isLost;
    await timersEnd();
  });

  test(`${name}: a first call goes on if its request is lost`, async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    for (const keys of ["first-on", ["first-on:1", "first-on:2"]]) {
      await using here = await open(wire.url);
      const isLost = wire.dropRepliesAfter([keys].flat()[0]);
      const options = { ttl: 20, waitMs: 20_000 };
      assertEquals(
        await withLock(here.client, keys, () => "done", options),
        "done",
      );
      await isLost;
    }
    await using here = await open(wire.url);
    const isLost = wire.dropRepliesAfter("first-once");
    assertEquals(await once(here.client, "first-once", () => "done"), "done");
    await isLost;
    await timersEnd();
  });

  test(`${name}: a Lock with retries goes on if its first attempt is lost`, async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    await using here = await open(wire.url);
    const retry = { attempts: 100, delay: 200 };
    const id = "retries-on";
    const lock = new Lock({ id, redis: here.client, lease: 60_000, retry });
    const isLost = wire.dropRepliesAfter(id);
    assertEquals(await lock.acquire(), true);
    await isLost;
    assertEquals(await lock.release(), true);
    await timersEnd();
  });

  test(`${name}: who waits for several keys begins anew if one is lost`, async () => {
    await using server = await startRedis();
    await using here = await open(server.url);
    const keys = ["anew-on:1", "anew-on:2"];
    const holder = await acquireLock(here.client, keys[1], { ttl: 60 });
    const options = { ttl: 20, waitMs: 20_000 };
    const waiting = acquireLock(here.client, keys, options);
    waiting.catch(() => {});
    await until("it waits", async () => {
      return await server.command("ZCARD", `{${keys[1]}}:line`) === 1;
    });
    // As after a failover to a replica that lacks it.
    await server.command("DEL", keys[0]);
    await holder.release();
    const lock = await waiting;
    assertEquals(await server.command("EXISTS", ...keys), 2);
    assertEquals(await lock.release(), true);
    await timersEnd();
  });

  test(`${name}: who wants several keys goes on if the first request is lost`, async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    await using here = await open(wire.url);
    const options = { ttl: 20, waitMs: 20_000 };
    // The server has answered a moment before.
    await withLock(here.client, "warm", () => {}, options);
    const keys = ["all-on:1", "all-on:2"];
    const isLost = wire.dropRepliesAfter(keys[1]);
    assertEquals(
      await withLock(here.client, keys, () => "done", options),
      "done",
    );
    await isLost;
    await timersEnd();
  });

  test(`${name}: once() goes on if its first question is lost`, async () => {
    await using server = await startRedis();
    await using wire = await startProxy(server.port);
    await using here = await open(wire.url);
    await once(here.client, "first", () => 1, { keep: 60 });
    // The result is there: so the server has answered a moment before the next call.
    assertEquals(await once(here.client, "first", () => 2), 1);
    const isLost = wire.dropRepliesAfter("second");
    assertEquals(await once(here.client, "second", () => 2), 2);
    await isLost;
    await timersEnd();
  });

  for (const [what, lost] of LOST) {
    test(`${name}: who waits for a result gets it though ${what} is lost`, async () => {
      await using server = await startRedis();
      await using wire = await startProxy(server.port);
      await using here = await open(wire.url);
      await using there = await open(server.url);
      const key = "once-waits-on";
      let isWaiting = false;
      let isLost = false;
      let waiting: Promise<unknown> = Promise.resolve();
      await once(there.client, key, async () => {
        wire.hangUpOn((words) =>
          !isLost && (isWaiting || !lost.endsWith("result")) &&
          (isLost = words.includes(lost))
        );
        waiting = once(here.client, key, () => "again", { ttl: 20 });
        waiting.catch(() => {});
        await until("it waits", async () => {
          const line = await server.command("ZCARD", `{${key}}:line`);
          return Number(line) > 0 || isLost;
        });
        isWaiting = true;
        return "first";
      }, { ttl: 20 });
      assertEquals(await waiting, "first");
      assertEquals(isLost, true);
      await timersEnd();
    });
  }
}

test("who began just after an answer goes on if its client reports a lost connection late", async () => {
  await using server = await startRedis();
  let isLeaving = false;
  let lost = 0;
  let away: Promise<void> | undefined;
  const send = async (args: string[]) => {
    if (isLeaving) {
      isLeaving = false;
      // An answer counts for 2 seconds. node-redis 6 takes 5 to report that it has none.
      away = new Promise((back) => setTimeout(back, 2_100));
      void away.then(() => away = undefined);
    }
    if (away === undefined) return await server.command(...args);
    lost++;
    await away;
    throw new Error("Timeout");
  };
  const options = { ttl: 20, waitMs: 20_000 };
  for (const keys of ["late-on", ["late-on:1", "late-on:2"]]) {
    await withLock(send, "warm", () => {}, options);
    isLeaving = true;
    assertEquals(await withLock(send, keys, () => "done", options), "done");
  }
  assert(lost >= 2);
  await timersEnd();
});

test("lead() rejects at the start if every connection of node-redis is broken off", async () => {
  await using server = await startRedis();
  await using wire = await startProxy(server.port);
  const client = createClient({ url: wire.url }).on("error", () => {});
  wire.refuse(true);
  client.connect().catch(() => {});
  try {
    await assertRejects(() => lead(client, "k", () => {}), LockBackendError);
  } finally {
    client.destroy();
  }
  await timersEnd();
});
