/**
 * A command reaches Redis twice, or a clean-up arrives after its owner has
 * acquired the lock again. Neither may cost a holder its lock.
 */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";

import { acquireLock } from "@dreamer/utils/lock";
import type { RedisAdapter } from "../../../src/backends/redis/clients/adapter.ts";
import { fourMethods } from "../../support/redis/clients.ts";
import { claimOf, direct } from "../../support/redis/direct.ts";
import { useRedis } from "../../support/servers.ts";
import { assertUuidIsReusable } from "../../support/scenarios/same_uuid.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const server = useRedis();

/**
 * Returns a backend whose client reconnects at each command, and copies of those commands.
 *
 * @param isShown Whether the client reports its reconnects.
 */
function reconnecting(isShown = true) {
  let connections = 0;
  let isClosed = false;
  const copies: (() => Promise<unknown>)[] = [];
  const send = (...words: (string | number)[]) => {
    connections++;
    copies.push(() => server.command(...words));
    return server.command(...words);
  };
  const port: Partial<RedisAdapter> = {
    setIfAbsent: (key, value, unit, amount) =>
      send("SET", key, value, unit, amount, "NX"),
    eval: (lua, keys, args) => send("EVAL", lua, keys.length, ...keys, ...args),
    ...isShown ? { resendCount: () => connections } : {},
    isClosed: () => isClosed,
    // Simulate a former primary, which the client leaves with its next command.
    evalAndWait: () => Promise.reject(new Error("READONLY It is a replica")),
  };
  const close = () => void (isClosed = true);
  return { backend: direct(server, port), copies, close };
}

test("a request and its replacement that arrive again do not shorten a shared lock", async () => {
  const { backend, copies, close } = reconnecting(false);
  const [former, request] = [0, 1].map(() => ({
    ...claimOf("replaced", Infinity),
    ttlMs: 10_000,
    fencing: false,
  }));
  await backend.queue.enqueue([former]);
  await backend.queue.enqueue([{ ...request, replaces: former }]);
  const late = copies.splice(0);
  await backend.extend([{ ...request, ttlMs: 60_000 }]);
  for (const send of late) await send();
  assert((await backend.inquire(request)).leftMs > 50_000);
  assertEquals((await backend.inquire(former)).verdict, "absent");
  close();
});

test("a copy of an extension that waits for replicas does not shorten a later lease", async () => {
  const { backend, copies } = reconnecting();
  const claim = { ...claimOf("moved"), ttlMs: 10_000 };
  await backend.tryAcquire(claim);
  copies.length = 0;
  await assertRejects(() => backend.confirmOnReplicas([claim], 1, 10));
  const [extension] = copies;
  await backend.extend([{ ...claim, ttlMs: 60_000 }], true);
  await extension();
  assert(Number(await server.command("PTTL", "moved")) > 50_000);
});

test("a copy of forgetResult() does not delete a newer result", async () => {
  const { backend, copies, close } = reconnecting();
  const store = async (id: string) => {
    const claim = claimOf("result");
    await backend.tryAcquire(claim);
    const before = (await backend.results.read("result"))?.id;
    const result = { id, text: id, keepMs: 60_000, spareMs: 1_000, before };
    assertEquals(await backend.results.write(claim, result), "done");
    await backend.release(claim);
  };
  await store("1");
  copies.length = 0;
  assertEquals(await backend.results.forget("result"), true);
  const forgetting = copies.splice(0);
  await store("2");
  for (const send of forgetting) await send();
  assertEquals((await backend.results.read("result"))?.text, "2");
  assertEquals(await backend.results.forget("result"), true);
  assertEquals(await backend.results.forget("result"), false);
  close();
  await timersEnd();
});

test("a debounced call that arrives twice counts once", async () => {
  const { backend, copies } = reconnecting();
  const number = await backend.debouncer.join("burst", 0);
  await copies[0]();
  const call = { key: "burst", number, waitMs: 0, nextMs: undefined };
  // The call runs only if it is still the last of its burst.
  assertEquals(await backend.debouncer.poll(call), "run");
});

test("a late release does not free a lock that the same owner has acquired again", async () => {
  let connections = 0;
  let arrive: (() => void) | undefined;
  const claim = claimOf("own");
  const backend = direct(server, {
    // One command can overtake another, as in a pool.
    eval: async (lua, keys, args) => {
      const isLate = keys.length === 2 && args[0] === claim.owner;
      if (isLate) await new Promise<void>((go) => arrive = go);
      return await server.command("EVAL", lua, keys.length, ...keys, ...args);
    },
    resendCount: () => ++connections,
  });
  assert((await backend.tryAcquire(claim)).granted);
  backend.discard(claim);
  await until("the release is sent", () => arrive !== undefined);
  const again = backend.tryAcquire(claim);
  await server.command("PING");
  await server.command("PING");
  arrive!();
  assert((await again).granted);
  await server.command("PING");
  assertEquals(await server.command("GET", "own"), claim.owner);
});

test("the clean-up of an attempt does not release the lock of the next attempt", async () => {
  let connections = 0;
  let isReady = true;
  const readOnly = () => Promise.reject(new Error("READONLY It is a replica."));
  const backend = direct(server, {
    // The client has resent the attempt to a server that has since become a replica.
    setIfAbsent: () => (connections++, readOnly()),
    eval: (lua, keys, args) =>
      keys.length === 2 && !isReady
        ? readOnly()
        : server.command("EVAL", lua, keys.length, ...keys, ...args),
    resendCount: () => connections,
  });
  // The first lock checks the client's permissions.
  await (await acquireLock(backend, "first")).release();
  isReady = false;
  const lock = await acquireLock(backend, "again", { waitMs: 10_000 });
  isReady = true;
  await backend.waitForDiscards();
  assertEquals(await server.command("EXISTS", "again"), 1);
  assert(await lock.release());
  await timersEnd();
});

test("a copy of a shortening does not undo a later extension through a four-method client", async () => {
  const client = new Redis(server.url);
  const copies: (() => Promise<unknown>)[] = [];
  const on = fourMethods(client);
  const lock = await acquireLock(
    {
      ...on,
      eval(script: string, keyCount: number, ...args: string[]) {
        const send = () =>
          on.eval(script, keyCount, ...args) as Promise<unknown>;
        copies.push(send);
        return send();
      },
    },
    "four",
    { ttl: 60 },
  );
  copies.length = 0;
  await lock.extend(10);
  const late = copies.splice(0);
  await lock.extend(60);
  for (const send of late) await send();
  assert(Number(await server.command("PTTL", "four")) > 50_000);
  await lock.release();
  client.disconnect();
});

test("a member of a quorum does not report a loss for a resent release", async () => {
  const { backend, close } = reconnecting();
  assertEquals(await backend.releaseAsMember(claimOf("twice")), "unclear");
  close();
});

test("the list of holders still expires after the last of them was resumed", async () => {
  const backend = direct(server);
  const [first, last, next] = [0, 1, 2].map(() => claimOf("resumed", 3));
  for (const claim of [first, last]) {
    await backend.tryAcquireShared(claim, false);
  }
  await backend.release(first);
  await backend.rename(last, next.owner);
  assert(Number(await server.command("PTTL", "{resumed}:holders")) > 0);
});

/** Returns a backend that has checked its permissions. `before` can delay or fail a command. */
async function failing(before: (name: string) => Promise<unknown> | void) {
  let isArmed = false;
  const send = async (name: string, ...words: (string | number)[]) => {
    if (isArmed) await before(name);
    return await server.command(name, ...words);
  };
  const backend = direct(server, {
    setIfAbsent: (key, value, unit, amount) =>
      send("SET", key, value, unit, amount, "NX"),
    eval: (lua, keys, args) => send("EVAL", lua, keys.length, ...keys, ...args),
    isClosed: () => isClosed,
  });
  let isClosed = false;
  await (await acquireLock(backend, "first")).release();
  isArmed = true;
  return { backend, close: () => void (isClosed = true) };
}

test("an attempt that is rejected late does not release the next hold of its owner", async () => {
  const claim = { key: "again", owner: "mine", ttlMs: 60_000, isChosen: true };
  let reject: (() => void) | undefined;
  let isReady = false;
  const error = new Error("NOREPLICAS Not enough good replicas");
  const { backend, close } = await failing((name) => {
    if (isReady) return;
    if (name !== "SET") throw error;
    return new Promise((_, fail) => reject = () => fail(error));
  });
  // The reply to the first attempt was lost.
  backend.discard(claim);
  const late = assertRejects(() => backend.tryAcquire(claim));
  await until("the attempt is sent", () => reject);
  isReady = true;
  assert((await backend.tryAcquire(claim)).granted);
  reject!();
  await late;
  await backend.waitForDiscards();
  assertEquals(await backend.release(claim), "done");
  close();
  await timersEnd();
});

test("the clean-up of a uuid does not release its next hold", async () => {
  await assertUuidIsReusable((check) =>
    direct(server, {
      async eval(lua, keys, args) {
        check(args.join());
        return await server.command("EVAL", lua, keys.length, ...keys, ...args);
      },
    })
  );
  await timersEnd();
});
