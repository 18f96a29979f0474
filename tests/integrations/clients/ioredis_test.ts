/**
 * What is particular to ioredis: key prefixes, reconnects, and databases chosen
 * with select().
 */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";
import { Redis as Redis5 } from "ioredis5";
import { once } from "node:events";

import {
  acquireLock,
  type CommandFunction,
  inspectLock,
  listLocks,
  LockNotAcquiredError,
} from "@dreamer/utils/lock";
import { attachIoredisAdapter } from "../../../src/backends/redis/clients/ioredis.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import { fourMethods } from "../../support/redis/clients.ts";
import { openIoredis } from "../../support/redis/configured_clients.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd, watched } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const server = useRedis();

test("a reconnect is noticed even if the first lock precedes the ready event", async () => {
  const client = new Redis(server.url);
  await once(client, "connect");
  assertEquals(client.status, "connect");
  const { resendCount } = attachIoredisAdapter(client);
  await once(client, "ready");
  const first = resendCount!();
  client.disconnect(true);
  await once(client, "ready");
  assert(resendCount!() !== first);
  client.disconnect();
});

/** Opens a client that prefixes every key. */
function prefixed(prefix: string): Redis {
  return new Redis(server.url, { keyPrefix: prefix });
}

test(
  "a client with a keyPrefix locks under that prefix",
  async () => {
    const one = prefixed("app:");
    try {
      const send: CommandFunction = ([name, ...args]) =>
        one.call(name, ...args);
      const lock = await acquireLock(one, "k", { fencing: true });
      assertEquals(await server.command("GET", "app:k"), lock.owner);
      // A command function around the client has the same prefix. The bare one has none.
      await assertRejects(() => acquireLock(send, "k"), LockNotAcquiredError);
      const bare = await acquireLock(
        (args: string[]) => server.command(...args),
        "k",
      );
      const next = acquireLock(send, "k", { waitMs: 25_000, fencing: true });
      await until(
        "the waiter is queued",
        async () => await server.command("ZCARD", "app:{k}:line") === 1,
      );
      assertEquals(await lock.release(), true);
      const got = await next;
      assert(got.fencingToken! > lock.fencingToken!);
      assertEquals(await server.command("GET", "app:k"), got.owner);
      assertEquals(await got.release(), true);
      assert(bare.isAcquired());
      assertEquals(await bare.release(), true);
      await server.command("FLUSHALL");
    } finally {
      one.disconnect();
    }
  },
  { allowTimers: "the subscription outlives its last waiter by a second" },
);

test(
  "a wrapper around a client with a keyPrefix passes the lock to the next waiter",
  async () => {
    const one = prefixed("app:");
    const other = prefixed("app:");
    try {
      const lock = await acquireLock(fourMethods(one), "k");
      const next = acquireLock(other, "k", { waitMs: 25_000 });
      await untilNotifiable({ on: one }, "k");
      assertEquals(await lock.release(), true);
      // The release itself grants the lock, so the waiter doesn't have to poll for it.
      const owner = await server.command("GET", "app:k");
      const got = await next;
      assertEquals(got.owner, owner);
      assertEquals(await got.release(), true);
      await server.command("FLUSHALL");
    } finally {
      one.disconnect();
      other.disconnect();
    }
  },
  { allowTimers: "the subscription outlives its last waiter by a second" },
);

test("shared holders exclude a client that reaches their key without the prefix", async () => {
  const one = prefixed("app:");
  const other = new Redis(server.url);
  try {
    const readers = [
      await acquireLock(one, "shared", { shared: true }),
      await acquireLock(one, "shared", { shared: true }),
    ];
    const attempt = { throwOnFail: false, waitMs: 300 } as const;
    for (const options of [{}, { fencing: true }, { permits: 9 }]) {
      const lock = await acquireLock(other, "app:shared", {
        ...attempt,
        ...options,
      });
      assertEquals(lock, null, JSON.stringify(options));
    }
    for (const reader of readers) assertEquals(await reader.release(), true);
    const next = await acquireLock(other, "app:shared");
    assertEquals(await next.release(), true);
  } finally {
    one.disconnect();
    other.disconnect();
  }
  await timersEnd();
});

for (const name of ["ioredis", "ioredis5"] as const) {
  test(`${name}: closing a disconnected subscription leaves no ioredis timer behind`, async () => {
    await using proxy = await startProxy(server.port);
    const it = await openIoredis(name, proxy.url);
    proxy.refuse(true);
    let close = () => {};
    await new Promise((onConnectionLost) => {
      close = attachIoredisAdapter(it.client as never).listen!("cut", {
        onMessage() {},
        onReady() {},
        onFail() {},
        onClosed() {},
        onConnectionLost,
      });
    });
    await watched(close, { folder: "AbstractConnector" }).finally(it.close);
  });
}

const KEY = "lock:taken";

/** Each function calls `fn` at a different stage of the client's next reconnect. */
const MOMENTS: Record<string, (client: Redis, fn: () => void) => void> = {
  "just before a reconnect": (client, fn) =>
    client.options.retryStrategy = () => {
      setTimeout(fn, 1);
      return 1;
    },
  "just after connect()": (client, fn) => {
    client.options.retryStrategy = null;
    client.once("end", () => {
      void client.connect();
      fn();
    });
  },
  "during a reconnect": (client, fn) => client.once("connecting", fn),
  "before the client is ready": (client, fn) => client.once("connect", fn),
  "after a failed reconnect": (client, fn) =>
    client.once("connect", () => {
      client.stream.destroy();
      client.once("reconnecting", fn);
    }),
};

/** Each function resolves to whether its call found the lock that someone else holds. */
const CALLS: Record<string, (client: Redis) => Promise<boolean>> = {
  acquireLock: async (client) =>
    await acquireLock(client, KEY, { throwOnFail: false }) === null,
  "acquireLock with fencing": async (client) =>
    await acquireLock(client, KEY, { throwOnFail: false, fencing: true }) ===
    null,
  async listLocks(client) {
    for await (const { key } of listLocks(client, "lock:*")) return key === KEY;
    return false;
  },
};

for (const [name, Client] of [["6", Redis], ["5", Redis5]] as const) {
  for (const [moment, when] of Object.entries(MOMENTS)) {
    test(`ioredis ${name}: a call made ${moment} uses the selected database`, async () => {
      const misplaced: string[] = [];
      for (const [call, isFound] of Object.entries(CALLS)) {
        for (const enableAutoPipelining of [false, true]) {
          for (const isFirst of [false, true]) {
            const client = new (Client as typeof Redis)(server.url, {
              enableAutoPipelining,
              retryStrategy: () => 1,
            }).on("error", () => {});
            await once(client, "ready");
            await client.flushall();
            await client.select(3);
            await client.set(KEY, "by somebody", "EX", 60);
            if (!isFirst) await inspectLock(client, KEY);
            const found = await new Promise((resolve) => {
              when(client, () => resolve(isFound(client)));
              client.stream.destroy();
            });
            if (!found) {
              misplaced.push(`${call}, ${[enableAutoPipelining, isFirst]}`);
            }
            await Promise.all([client.quit(), once(client, "end")]);
          }
        }
      }
      assertEquals(misplaced, []);
      await timersEnd();
    });
  }
}
