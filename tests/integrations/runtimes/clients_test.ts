/**
 * The basics of locking work with every supported client. The other suites use only a few clients,
 * so the table in docs/clients.md relies on these tests.
 */
import { assert, assertEquals, assertMatch, assertRejects } from "@std/assert";
import { createSentinel } from "redis";

import {
  acquireLock,
  inspectLock,
  listLocks,
  LockBackendError,
  type LockEvent,
  LockLostError,
  type LockTarget,
  redis,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../src/backends/redis/clients/ioredis.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import { allClients, type OpenClient } from "../../support/redis/clients.ts";
import { allClusterClients } from "../../support/redis/cluster_clients.ts";
import { runtime } from "../../support/processes/process.ts";
import { startProxy } from "../../support/network/proxy.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../support/redis/cluster.ts";
import {
  GROUP,
  type RedisGroup,
  startGroup,
} from "../../support/redis/sentinel.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { allSentinelClients } from "../../support/redis/sentinel_clients.ts";
import {
  after,
  before,
  isFull,
  test,
  timersEnd,
  timersLeft,
} from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { worksAgain } from "../../support/scenarios/works_again.ts";

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

let server: RedisServer;
let cluster: RedisCluster;
let group: RedisGroup;
const opened: OpenClient[] = [];
before(async () => {
  [server, cluster, group] = await Promise.all([
    startRedis(),
    startCluster(),
    startGroup(),
  ]);
});
after(async () => {
  await Promise.all(opened.map((it) => it.close()));
  await Promise.all([server.stop(), cluster.stop()]);
  await group[Symbol.asyncDispose]();
  await timersEnd();
});

/** A kind of client, together with the servers that it connects to. */
interface Kind {
  readonly name: string;
  readonly isNotified: boolean;
  open(): Promise<OpenClient>;
  /** Sends a command to the server that has `key`, on the test's own connection. */
  send(key: string, ...command: (string | number)[]): Promise<unknown>;
}

/**
 * Older client versions run only under Node, because they use the same runtime APIs as the latest.
 */
const clients = isFull || runtime === "node"
  ? allClients
  : allClients.filter(({ name }) => !/\d$/.test(name));

const kinds: readonly Kind[] = [
  ...clients.map(({ name, isNotified = false, open }): Kind => ({
    name,
    isNotified,
    open: () => open(server.url),
    send: (_, ...command) => server.command(...command),
  })),
  ...allClusterClients.map(({ name, isNotified, open }): Kind => ({
    name,
    isNotified,
    open: () => open(cluster.urls),
    send: (...command) => cluster.commandFor(...command),
  })),
  ...allSentinelClients.map(({ name, open }): Kind => ({
    name,
    isNotified: true,
    open: () => open(group),
    send: (_, ...command) => group.primary.command(...command),
  })),
];

for (const { name, open } of clients) {
  // If the library mistook the first connect for a reconnect, it would set a timer to release
  // again.
  test(`${name}: the first lock of a new client is released once`, async () => {
    // The client behind a command function doesn't connect by itself.
    const connect = name === "function";
    await using it = await open(server.url, { connect });
    const client = it.client as { isOpen?: boolean; connect?(): unknown };
    if (client.isOpen === false) client.connect!();
    const lock = await acquireLock(it.client, `${name}: first`);
    await lock.release();
    assertEquals(timersLeft(), 0);
  });
}

test("redis sentinel: the first lock of a new client is released once", async () => {
  const { host, port } = group.sentinel;
  const client = createSentinel({
    name: GROUP,
    sentinelRootNodes: [{ host, port }],
  });
  client.on("error", () => {});
  const connecting = client.connect();
  const lock = await acquireLock(client, "sentinel: first");
  await connecting;
  await lock.release();
  assertEquals(timersLeft(), 0);
  client.destroy();
});

for (const { name, isNotified, open, send } of kinds) {
  /**
   * Two clients stand in for two processes. All tests share them, because some are slow to open.
   */
  let both: Promise<LockTarget[]> | undefined;
  const openBoth = async () => {
    const two = await Promise.all([open(), open()]);
    opened.push(...two);
    return two.map(({ client }) => client);
  };
  /** Registers a test, and checks that it leaves neither its lock nor its queue behind. */
  const does = (
    sentence: string,
    fn: (here: LockTarget, there: LockTarget, key: string) => Promise<void>,
  ) =>
    test(`${name}: ${sentence}`, async () => {
      const [here, there] = await (both ??= openBoth());
      const key = `${name}: ${sentence}`;
      await fn(here, there, key);
      await until(
        "nothing is left",
        async () => await send(key, "EXISTS", key, `{${key}}:line`) === 0,
      );
    }, STAYS_SUBSCRIBED);

  does("a lock is granted, refused, extended and released", async (
    here,
    there,
    key,
  ) => {
    const label = "Grüße: 你好 7";
    const lock = await acquireLock(here, key, { fencing: true, label });
    assertEquals(await send(key, "GET", key), lock.owner);
    assertEquals(await acquireLock(there, key, { throwOnFail: false }), null);
    await lock.extend(90);
    assert(Number(await send(key, "PTTL", key)) > 60_000);
    const info = await inspectLock(there, key);
    assertEquals(
      [info.held, info.label, info.fencingToken],
      [true, label, lock.fencingToken],
    );
    assertEquals([await lock.release(), await lock.release()], [true, false]);
    const next = await acquireLock(there, key, { fencing: true });
    assert(next.fencingToken! > lock.fencingToken!);
    assertEquals(await next.release(), true);
  });

  does(
    "a lock is lost if its key is taken or deleted",
    async (here, _, key) => {
      for (
        const [reason, ...command] of [
          ["taken", "SET", key, "another's"],
          ["deleted", "DEL", key],
        ]
      ) {
        const lock = await acquireLock(here, key);
        await send(key, ...command);
        const loss = await assertRejects(() => lock.extend(), LockLostError);
        assertEquals(loss.reason, reason);
        assertEquals(await lock.release(), false);
        await send(key, "DEL", key);
      }
    },
  );

  does("a server error has its code in `reply`", async (here, _, key) => {
    await send(key, "RPUSH", key, "a list");
    const error = await assertRejects(
      () => acquireLock(here, key, { throwOnFail: false }),
      LockBackendError,
    );
    assertEquals(error.reply, "WRONGTYPE");
    await send(key, "DEL", key);
  });

  does("a call acquires all its keys or none", async (here, there, key) => {
    const keys = ["a", "b", "c"].map((it) => `${key}: ${it}`);
    const lock = await acquireLock(here, keys);
    assertEquals(lock.keys, keys);
    for (const one of keys) {
      assertEquals(await acquireLock(there, one, { throwOnFail: false }), null);
    }
    assertEquals(await lock.release(), true);
    const other = await acquireLock(there, keys[1]);
    assertEquals(await acquireLock(here, keys, { throwOnFail: false }), null);
    assertEquals(await other.release(), true);
    // Wait, because on a busy machine the refused call may still be releasing its other keys.
    const free = await acquireLock(there, keys, { waitMs: 25_000 });
    assertEquals(await free.release(), true);
  });

  // The minimal client has no method for SCAN.
  if (name !== "minimal") {
    does("listLocks() covers every master", async (here, there, key) => {
      const keys = Array.from({ length: 9 }, (_, i) => `${key} ${i}`);
      const locks = await Promise.all(keys.map((it) => acquireLock(here, it)));
      const found: string[] = [];
      for await (const lock of listLocks(there, `${key} *`)) {
        found.push(lock.key);
      }
      assertEquals(found.sort(), keys);
      await Promise.all(locks.map((lock) => lock.release()));
    });
  }

  does(
    `waiters ${isNotified ? "are notified" : "poll"}, and are served in order`,
    async (here, there, key) => {
      const events: LockEvent[] = [];
      const on = redis(there as IoredisClient, {
        onEvent: (event) => events.push(event),
      });
      const holder = await acquireLock(here, key);
      const order: number[] = [];
      const all: Promise<void>[] = [];
      for (const [nth, side] of [on, here, on].entries()) {
        const waiting = acquireLock(side, key, {
          waitMs: Infinity,
          localTurns: 0,
        });
        all.push(waiting.then(async (lock) => {
          order.push(nth);
          assertEquals(await lock.release(), true);
        }));
        await until(
          `the queue has ${nth + 1} waiter(s)`,
          async () => await send(key, "ZCARD", `{${key}}:line`) === nth + 1,
        );
      }
      assertEquals(await holder.release(), true);
      await Promise.all(all);
      assertEquals(order, [0, 1, 2]);
      const hasPushFailed = events.some(({ type }) => type === "push-failed");
      assertEquals(hasPushFailed, !isNotified);
    },
  );
}

for (
  const { name, isNotified, resends, hidesEnd, givesUp, open } of clients
) {
  test(
    resends
      ? `${name}: a resent attempt finds its own lock`
      : `${name}: an attempt whose reply is lost leaves no lock behind`,
    async () => {
      await using wire = await startProxy(server.port);
      await using it = await open(wire.url);
      const key = `lost reply: ${name}`;
      // A client acquires its first lock with a script, and later ones with SET.
      const isAttempt = ([word, its, , keyInScript]: readonly string[]) =>
        /^set$/i.test(word) && its === key ||
        /^eval/i.test(word) && keyInScript === key;
      const dropped = wire.dropRepliesAfter(isAttempt);
      if (resends) {
        const lock = await acquireLock(it.client, key);
        await dropped;
        // Ignore the script with which a client may extend the lock that its resent SET has found.
        const sent = wire.requests.filter(isAttempt)
          .filter(([word], _, [[first]]) => word === first);
        assertEquals(sent, [sent[0], sent[0]]);
        assertEquals(await server.command("GET", key), lock.owner);
        assertEquals(await lock.release(), true);
      } else {
        const error = await assertRejects(
          () => acquireLock(it.client, key, { throwOnFail: false }),
          LockBackendError,
        );
        await dropped;
        assertEquals(error.reply, undefined);
        assertMatch(
          error.message,
          /^Cannot acquire "lost [^"]+": the server did not/,
        );
        await until(
          "the key is released",
          async () => await server.command("EXISTS", key) === 0,
        );
      }
      await worksAgain(it.client, key);
    },
  );

  const untilWhen = givesUp ? "" : ", until it is back";
  test(`${name}: an unreachable server is an error${untilWhen}`, async () => {
    await using own = await startRedis();
    await using it = await open(own.url, { offline: "fail" });
    const lock = await acquireLock(it.client, "held");
    await own.kill();
    for (
      const call of [
        () => acquireLock(it.client, "free", { throwOnFail: false }),
        () => lock.extend(),
        () => lock.release(),
      ]
    ) {
      const error = await assertRejects(call, LockBackendError);
      assertEquals(error.reply, undefined);
    }
    // This client never reconnects, so wait until the library stops retrying its clean-ups.
    if (givesUp) return await timersEnd();
    await own.restart();
    await worksAgain(it.client, "free");
  });

  if (isNotified) {
    test(
      `${name}: a subscription is restored after its connection breaks`,
      async () => {
        await using own = await startRedis();
        await using here = await open(own.url);
        await using there = await open(own.url);
        const listeners = async () =>
          String(await own.command("CLIENT", "LIST", "TYPE", "pubsub"))
            .match(/(?<=^id=)\d+/gm)?.join() ?? "";
        const holder = await acquireLock(here.client, "k");
        const waiting = acquireLock(there.client, "k", { waitMs: Infinity });
        await until("the waiter has subscribed", listeners);
        const before = await listeners();
        await own.command("CLIENT", "KILL", "TYPE", "pubsub");
        await until("a new connection has subscribed", async () => {
          const now = await listeners();
          return now !== "" && now !== before;
        });
        assertEquals(await holder.release(), true);
        assertEquals(await (await waiting).release(), true);
      },
      STAYS_SUBSCRIBED,
    );
  }

  test(
    `${name}: the first calls of a new client are served in order`,
    async () => {
      await using it = await open(server.url);
      const key = `first: ${name}`;
      const calls = [0, 5_000, 0, 5_000].map((waitMs) =>
        acquireLock(it.client, key, { waitMs, throwOnFail: false })
      );
      const [first, second, third, fourth] = calls;
      const holder = await first;
      assertEquals([holder?.key, await third], [key, null]);
      await holder!.release();
      await (await second)!.release();
      await (await fourth)!.release();
    },
    STAYS_SUBSCRIBED,
  );

  // The library can't see that the client behind a wrapper was closed.
  if (hidesEnd) continue;
  test(`${name}: a closed client is an error, also for a waiter`, async () => {
    await using other = await allClients[0].open(server.url);
    const it = await open(server.url);
    const key = `closed: ${name}`;
    const holder = await acquireLock(other.client, key);
    const waiting = acquireLock(it.client, key, { waitMs: Infinity });
    const rejected = assertRejects(() => waiting, LockBackendError);
    if (isNotified) await untilNotifiable(server, key);
    else {
      await until(
        "the waiter is queued",
        async () => await server.command("ZCARD", `{${key}}:line`) === 1,
      );
    }
    await it.close();
    await rejected;
    await assertRejects(
      () => acquireLock(it.client, key),
      LockBackendError,
      "the client is closed",
    );
    assertEquals(await holder.release(), true);
  }, STAYS_SUBSCRIBED);
}
