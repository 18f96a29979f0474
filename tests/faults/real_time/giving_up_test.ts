/**
 * A call that gives up cleans up before it settles, because the process may exit right
 * afterwards. The library allows only a moment for that.
 */
import { assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";
import { once } from "node:events";

import {
  acquireLock,
  LockNotAcquiredError,
  redlock,
  releaseAll,
} from "@dreamer/utils/lock";
import { clients, runtimeClients } from "../../support/redis/clients.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { steadyTime } from "../../support/time/steady_time.ts";

/** The library waits only 100 ms for a clean-up, so its clock has to move in small steps. */
const STEP_MS = 4;

for (const { name, open } of clients) {
  if (!/^(io)?redis$/.test(name)) continue;
  test(`${name}: a waiter has left the queue when its call rejects`, async () => {
    await using server = await startRedis();
    await using _ = steadyTime([server], STEP_MS);
    await using holder = await open(server.url);
    await using waiter = await open(server.url);
    const count = () => server.command("ZCARD", "{k}:line");
    const lock = await acquireLock(holder.client, "k", { ttl: 60 });
    const quitter = new AbortController();
    const patient = { ttl: 60, waitMs: 40_000, signal: quitter.signal };
    const waiting = acquireLock(waiter.client, "k", patient);
    await until("the waiter is queued", async () => await count() === 1);
    quitter.abort(new Error("SIGTERM"));
    await assertRejects(() => waiting, Error, "SIGTERM");
    assertEquals(await count(), 0);
    const shortWait = { ttl: 60, waitMs: 50 };
    await assertRejects(
      () => acquireLock(waiter.client, "k", shortWait),
      LockNotAcquiredError,
    );
    assertEquals(await count(), 0);
    await lock.release();
  });

  test(`${name}: a cancelled attempt has left no lock when it rejects`, async () => {
    await using server = await startRedis();
    await using _ = steadyTime([server], STEP_MS);
    for (const keys of ["k", ["k", "l"]]) {
      const own = await open(server.url);
      await (await acquireLock(own.client, "warm")).release();
      const quitter = new AbortController();
      const { signal } = quitter;
      const attempt = acquireLock(own.client, keys, { ttl: 60, signal });
      quitter.abort(new Error("SIGTERM"));
      await assertRejects(() => attempt, Error, "SIGTERM");
      await own.close();
      assertEquals(await server.command("EXISTS", "k", "l"), 0);
    }
  });
}

test("a request that is sent after its caller gave up leaves no lock", async () => {
  await using server = await startRedis();
  await using _ = steadyTime([server], STEP_MS);
  await using wire = await startProxy(server.port);
  const client = new Redis(wire.url);
  await once(client, "ready");
  wire.delayReplies(10);
  const quitter = new AbortController();
  const { signal } = quitter;
  const first = acquireLock(client, "first", { waitMs: 40_000 });
  // This request is sent only after the server has replied to the first one.
  const second = acquireLock(client, "second", { waitMs: 40_000, signal });
  const rejected = assertRejects(() => second);
  await new Promise((isSent) => setTimeout(isSent));
  quitter.abort(new Error("SIGTERM"));
  await Promise.all([first, rejected]);
  await client.quit();
  assertEquals(await server.command("EXISTS", "second"), 0);
});

test("a waiter on a quorum has released its turn when its call rejects", async () => {
  const servers = await Promise.all([1, 2, 3].map(() => startRedis()));
  const { open } = clients.find(({ name }) => name === "redis")!;
  const opened = await Promise.all(servers.map(({ url }) => open(url)));
  const quorum = redlock(opened.map(({ client }) => client));
  const count = async () => {
    const all = servers.map((server) => server.command("EXISTS", "k:turn"));
    return (await Promise.all(all)).map(Number).reduce((a, b) => a + b);
  };
  try {
    await using _ = steadyTime(servers, STEP_MS);
    for (const server of servers) await server.command("SET", "k", "other");
    for (const isClosing of [false, true]) {
      const quitter = new AbortController();
      const patient = { ttl: 60, waitMs: 40_000, signal: quitter.signal };
      const waiting = acquireLock(quorum, "k", patient);
      const rejected = assertRejects(() => waiting);
      await until("the waiter has the turn", async () => await count() === 1);
      if (isClosing) await releaseAll(quorum);
      else {
        quitter.abort(new Error("SIGTERM"));
        await rejected;
      }
      assertEquals(await count(), 0);
      await rejected;
    }
  } finally {
    await Promise.all(opened.map((it) => it.close()));
    await Promise.all(servers.map((server) => server.stop()));
  }
});

for (const { name, open } of runtimeClients) {
  if (!["ioredis", "redis", "bun"].includes(name)) continue;
  test(`${name}: a request is withdrawn even if its script had to be loaded first`, async () => {
    await using server = await startRedis();
    await using _ = steadyTime([server], STEP_MS);
    await using wire = await startProxy(server.port);
    wire.delayReplies(20);
    await using there = await open(server.url);
    // For one of these values, waitMs runs out just as the server reports that it lacks the script.
    for (let waitMs = 20; waitMs <= 120; waitMs += 10) {
      const key = `late:${waitMs}`;
      const held = await acquireLock(there.client, key);
      const here = await open(wire.url);
      await server.command("SCRIPT", "FLUSH");
      const options = { waitMs, throwOnFail: false };
      assertEquals(await acquireLock(here.client, key, options), null);
      await here.close();
      const left = await server.command("ZRANGE", `{${key}}:line`, 0, -1);
      assertEquals(left, [], `waitMs: ${waitMs}`);
      await held.release();
    }
    await timersEnd();
  });
}
