/**
 * Clean-up: the library leaves no key, queue entry, connection or timer behind. Every contract
 * case also checks this when it ends.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  LockBackendError,
  type LockTarget,
  redis,
  releaseAll,
} from "@dreamer/utils/lock";
import { postgres } from "@dreamer/utils/lock/postgres";
import { runCases, useStores } from "../contracts/stores.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import { caught } from "../../support/errors.ts";
import { intercepted, pgKind } from "../../support/postgres/clients.ts";
import { startSmallPostgres } from "../../support/postgres/server.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import * as cases from "../contracts/cases/nothing_left.ts";

const stores = useStores();
runCases(stores, cases);

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

for (const { name, open } of runtimeClients) {
  test(`${name}: a lock that is granted after an abort is released`, async () => {
    await using server = await startRedis();
    await using proxy = await startProxy(server.port);
    await using it = await open(proxy.url);
    const key = "aborted";
    const wasSent = (command: RegExp) =>
      proxy.requests.some((words) =>
        command.test(words[0]) && words.includes(key)
      );
    const quitter = new AbortController();
    const reason = new Error("enough");
    // Warm up, because a client's first attempt also checks that it may run scripts.
    await (await acquireLock(it.client, "other")).release();

    proxy.hold(true);
    const attempt = acquireLock(it.client, key, { signal: quitter.signal });
    quitter.abort(reason);
    assertStrictEquals(await caught(() => attempt), reason);
    assertFalse(wasSent(/^set$/i));

    proxy.hold(false);
    // The server grants the delayed attempt, and the library then releases the lock.
    await until("it is given back", () => wasSent(/^eval/i));
    await until(
      "the key is gone",
      async () => await server.command("EXISTS", key) === 0,
    );
    assert(wasSent(/^set$/i));
    // Replies arrive in order, so the clean-up has finished once these commands have theirs.
    await (await acquireLock(it.client, "other")).release();
  });
}

test("releaseAll(client) releases what was acquired through redis(client), too", async () => {
  await using server = await startRedis();
  await using it = await runtimeClients[0].open(server.url);
  const client = it.client as Exclude<LockTarget, Backend>;
  const on = [client, redis(client), redis(client, { onEvent() {} })];
  const locks = await Promise.all(
    on.map((on, i) => acquireLock(on, `all:${i}`)),
  );
  assertEquals((await releaseAll(on[1], { force: true })).released, 1);
  assertEquals(locks.map((lock) => lock.isAcquired()), [true, false, true]);
  assertEquals(await releaseAll(client, { force: true }), {
    released: 2,
    unanswered: 0,
    cancelled: 0,
  });
  assertEquals(await server.command("EXISTS", "all:0", "all:1", "all:2"), 0);
  for (const one of [...on, redis(client)]) {
    await assertRejects(() => acquireLock(one, "all:3"), LockBackendError);
  }
});

test(
  "Redis: handing a lock over ends the subscription of its former waiter",
  async () => {
    await using server = await startRedis();
    const [{ open }] = runtimeClients;
    await using here = await open(server.url);
    await using there = await open(server.url);
    const options = { ttl: 600, waitMs: 25_000 };
    const first = await acquireLock(here.client, "given", options);
    const waiting = acquireLock(here.client, "given", {
      ...options,
      localTurns: 0,
    });
    await untilNotifiable(server, "given", 1);
    await first.release();
    const lock = await waiting;
    await lock.extend();
    const listening = async () =>
      / sub=[1-9]/.test(String(await server.command("CLIENT", "LIST")));
    assert(await listening());
    const resumed = await DistributedLock.resume(
      there.client,
      JSON.stringify(lock.handOver()),
    );
    await until("nobody listens", async () => !await listening());
    assertEquals(await resumed.release(), true);
  },
  STAYS_SUBSCRIBED,
);

test(
  "ioredis: a waiter that leaves before it has subscribed leaves no connection",
  async () => {
    await using server = await startRedis();
    const client = new Redis(server.url);
    const held = await acquireLock(client, "left");
    let opened: Redis | undefined;
    const { promise: mayConnect, resolve: connect } = Promise.withResolvers<
      void
    >();
    const duplicate = client.duplicate.bind(client);
    client.duplicate = (options) => {
      const subscriber = opened = duplicate(options);
      const connect = subscriber.connect.bind(subscriber);
      subscriber.connect = () => mayConnect.then(() => connect());
      return subscriber;
    };
    const leaving = new AbortController();
    const { signal } = leaving;
    const waiting = acquireLock(client, "left", { waitMs: 50_000, signal });
    await until("it subscribes", () => opened);
    leaving.abort();
    await assertRejects(() => waiting);
    connect();
    await until(
      "the connection is closed",
      () => opened?.status === "end",
    );
    await held.release();
    client.disconnect();
  },
  STAYS_SUBSCRIBED,
);

test(
  "pg: a request that arrives after its withdrawal is not queued",
  async () => {
    await using server = await startSmallPostgres();
    await using admin = await pgKind.open(server.url);
    const on = postgres(admin.client);
    const key = "pool:overtaken";
    const holder = await acquireLock(on, key, { ttl: 60 });
    await using here = await pgKind.open(server.url);
    const { client } = here;
    const sent: string[] = [];
    const { promise: isWithdrawn, resolve: arrive } = Promise.withResolvers<
      void
    >();
    const late = intercepted(client, async (sql, send) => {
      const [, called = ""] = /dreamer_lock\.(\w+)\(\$1/.exec(sql) ?? [];
      sent.push(called);
      // Let the withdrawal overtake the request, as if the request had a slower connection.
      if (called === "enqueue") await isWithdrawn;
      const reply = await send();
      if (called === "withdraw") arrive();
      // The reply to the request never arrives.
      if (called === "enqueue") await new Promise(() => {});
      return reply;
    });
    const abort = new AbortController();
    const waiting = acquireLock(postgres(late as typeof client), key, {
      waitMs: 30_000,
      signal: abort.signal,
    });
    await until("it is enqueued", () => sent.includes("enqueue"));
    assertEquals(sent[0], "acquire", "a process begins with one round trip");
    abort.abort(new Error("enough"));
    await assertRejects(() => waiting, Error, "enough");
    await isWithdrawn;
    await until("it has arrived", async () => {
      const [{ n }] = await admin.query(`SELECT count(*)::int AS n
      FROM pg_stat_activity WHERE query LIKE '%enqueue(%' AND state = 'idle'`);
      return Number(n) > 0;
    });
    const queue = await admin.query("SELECT * FROM dreamer_lock.queue");
    assertEquals(queue.length, 0);
    await holder.release();
    await (await acquireLock(on, key)).release();
  },
  STAYS_SUBSCRIBED,
);
