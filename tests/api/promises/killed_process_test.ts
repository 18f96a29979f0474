/** A killed holder blocks others only until its lease ends, and a killed waiter is skipped. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type CommandFunction,
  inspectLock,
  LockBackendError,
} from "@dreamer/utils/lock";
import { useStores } from "../contracts/stores.ts";
import { PATIENT } from "../contracts/wait_suite.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import { keysLeft } from "../../support/redis/keys_left.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

for (const { name, spawn, expire, waitWorld } of useStores()) {
  test(
    `${name}: the lock of a killed holder goes to the next waiter when its lease ends`,
    async () => {
      await using world = await waitWorld();
      const key = `holder:${name}`;
      await using holder = spawn("hold", key);
      await holder.next("held");
      const waiting = acquireLock(world.here.on, key, PATIENT);
      await world.untilQueued(key, 1);
      holder.kill();
      await holder.exited;
      const { remainingMs } = await inspectLock(world.there.on, key);
      assert(
        remainingMs! > 60_000 && remainingMs! <= 600_000,
        "its lease is still running",
      );
      await expire(key);
      assertEquals(await (await waiting).release(), true);
    },
    STAYS_SUBSCRIBED,
  );

  test(`${name}: a killed waiter is skipped`, async () => {
    await using world = await waitWorld();
    const key = `waiter:${name}`;
    const holder = await acquireLock(world.here.on, key, { ttl: 60 });
    // This waiter requests a lease that is far longer than the next waiter will wait.
    await using waiter = spawn("hold", key);
    await world.untilQueued(key, 1);
    waiter.kill();
    await waiter.exited;
    const waiting = acquireLock(world.there.on, key, {
      ...PATIENT,
      label: "alive",
    });
    await until("the next waiter is queued", async () => {
      const { line } = await inspectLock(world.here.on, key);
      return line?.some(({ label }) => label === "alive");
    });
    await holder.release();
    assertEquals(await (await waiting).release(), true);
    await world.untilQueued(key, 0);
  }, STAYS_SUBSCRIBED);
}

test("Redis: a dead writer does not keep a reader from joining other readers", async () => {
  await using server = await startRedis();
  await using client = await runtimeClients[0].open(server.url);
  await using dying = await runtimeClients[0].open(server.url);
  const first = await acquireLock(client.client, "k", {
    ttl: 60,
    shared: true,
  });
  const writer = acquireLock(dying.client, "k", { ttl: 60, waitMs: 40_000 });
  const isQueued = async () => await server.command("ZCARD", "{k}:line") === 1;
  await untilNotifiable(server, "k", 1);
  await dying.close();
  await assertRejects(() => writer, LockBackendError, "closed");
  await until("the server knows", async () => {
    const channels = await server.command("PUBSUB", "CHANNELS");
    return (channels as string[]).length === 0;
  });
  assert(await isQueued());
  const second = await acquireLock(client.client, "k", {
    ttl: 60,
    shared: true,
  });
  assert(first.isAcquired() && second.isAcquired());
  await second.release();
  await first.release();
});

test("Redis: a polling waiter that was just killed delays the queue by at most 2 seconds", async () => {
  await using server = await startRedis();
  const send: CommandFunction = (args) => server.command(...args);
  const lock = await acquireLock(send, "k", { ttl: 60 });
  let isDead = false;
  const dying: CommandFunction = (args) =>
    isDead ? Promise.reject(new Error("dead")) : send(args);
  const end = new AbortController();
  const options = { ttl: 600, waitMs: 40_000, signal: end.signal };
  const waiting = acquireLock(dying, "k", options).catch((reason) => reason);
  await until(
    "it is queued",
    async () => (await inspectLock(send, "k")).waiting === 1,
  );
  isDead = true;
  await lock.release();
  const { remainingMs = 0 } = await inspectLock(send, "k");
  isDead = false;
  end.abort();
  await waiting;
  assert(remainingMs <= 2_000, `${remainingMs} ms`);
  await timersEnd();
});

test("Redis: waiters that have stopped polling are skipped", async () => {
  await using server = await startRedis();
  await using client = await runtimeClients[0].open(server.url);
  const lock = await acquireLock(client.client, "k", { ttl: 60 });
  const [queue, notes] = ["{k}:line", "{k}:asked"];
  const counts = (key: string, count: number) =>
    until(
      `${key} has ${count}`,
      async () => await server.command("ZCARD", key) === count,
    );

  let areDead = false;
  const end = new AbortController();
  const dead = [1, 2, 3].map(() => {
    const send: CommandFunction = (args) =>
      areDead ? Promise.reject(new Error("dead")) : server.command(...args);
    const options = { ttl: 60, waitMs: 40_000, signal: end.signal };
    return acquireLock(send, "k", options).catch((reason) => reason);
  });
  await counts(notes, 3);
  areDead = true;

  const send: CommandFunction = (args) => server.command(...args);
  const alive = acquireLock(send, "k", { ttl: 60, waitMs: 40_000 });
  await counts(queue, 4);
  const members = await server.command("ZRANGE", queue, 0, 2) as string[];
  for (const member of members) {
    assert(await server.command("ZADD", notes, 1, member) === 0);
  }
  await counts(queue, 1);
  assertEquals(await lock.release(), true);
  assertEquals(await (await alive).release(), true);

  areDead = false;
  end.abort("over");
  assertEquals(await Promise.all(dead), ["over", "over", "over"]);
  await timersEnd();
  await until("no key is left", async () => await keysLeft(server) === 0);
});
