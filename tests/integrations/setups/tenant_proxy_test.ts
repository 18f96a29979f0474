/** A proxy that switches between the clients of several tenants is refused. */
import { assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";
import pg from "pg";
import connectSql from "postgres";
import { createClient } from "redis";

import {
  acquireLock,
  inspectLock,
  type LockTarget,
  once,
  redis,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { runIdempotent } from "@dreamer/utils/lock/idempotency";
import { postgres } from "@dreamer/utils/lock/postgres";
import { neverCalled } from "../../support/errors.ts";
import { usePostgres, useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

const redisServer = useRedis();
const north = usePostgres({ hasOneDatabase: true });
const south = usePostgres();

const MESSAGE = "a proxy that switches between servers";

/** Returns a proxy for the first of `clients`, and a function that makes it pick another. */
function switchable<T extends object>(...clients: T[]) {
  let [client] = clients;
  const proxy = new Proxy(client, {
    get(_, name) {
      const value = Reflect.get(client, name);
      return typeof value === "function" ? value.bind(client) : value;
    },
  });
  return { proxy, pick: (at: number) => void (client = clients[at]) };
}

/** Checks that the second tenant is refused, and that the first keeps its lock until a shutdown. */
async function assertRefusesSwitch(on: LockTarget, pick: (at: number) => void) {
  const key = crypto.randomUUID();
  const lock = await acquireLock(on, key);
  pick(1);
  const calls = [
    () => withLock(on, key, neverCalled),
    () => once(on, key, neverCalled, { keep: 0 }),
    () => runIdempotent(on, neverCalled, { caller: "ann", key }),
    () => inspectLock(on, key),
  ];
  for (const call of calls) await assertRejects(call, TypeError, MESSAGE);
  pick(0);
  await lock.extend();
  assertEquals(
    await once(on, `${key}:own`, () => "north", { keep: 0 }),
    "north",
  );
  await releaseAll(on, { force: true });
}

for (const other of [{ db: 1 }, { keyPrefix: "south:" }]) {
  test(`ioredis: a switch to ${JSON.stringify(other)} is refused`, async () => {
    const clients = [{}, other].map((it) => new Redis(redisServer.url, it));
    try {
      for (const wrap of [(client: Redis) => client, redis]) {
        const { proxy, pick } = switchable(...clients);
        await assertRefusesSwitch(wrap(proxy), pick);
      }
    } finally {
      await Promise.all(clients.map((client) => client.quit()));
    }
  });
}

test("node-redis: a switch to another database is refused", async () => {
  const { url } = redisServer;
  const clients = [0, 1].map((database) => createClient({ url, database }));
  await Promise.all(clients.map((client) => client.connect()));
  try {
    const { proxy, pick } = switchable(...clients);
    await assertRefusesSwitch(proxy, pick);
  } finally {
    for (const client of clients) client.destroy();
  }
});

const POOLS = {
  "pg": (url: string) => new pg.Pool({ connectionString: url }),
  "postgres.js": (url: string) => connectSql(url, { onnotice() {} }),
};

for (const [name, open] of Object.entries(POOLS)) {
  test(`${name}: a switch to another server is refused`, async () => {
    const pools = [open(north.url), open(south.url)];
    try {
      const { proxy, pick } = switchable(...pools);
      await assertRefusesSwitch(postgres(proxy), pick);
    } finally {
      await Promise.all(pools.map((pool) => pool.end()));
    }
  });
}

const LOOKALIKES = {
  "another project behind Supabase's pooler": (id: string) => ({
    connectionString: `postgres://postgres.${id.repeat(20)}:pw@pooler/postgres`,
  }),
  "other Sentinels with the same master's name": (host: string) => ({
    name: "mymaster",
    sentinels: [{ host, port: 26379 }],
  }),
};

for (const [name, optionsOf] of Object.entries(LOOKALIKES)) {
  test(`a switch to ${name} is refused`, async () => {
    const client = new Redis(redisServer.url);
    try {
      // Only the options differ, so the test needs neither a pooler nor Sentinels.
      const send = ([name, ...args]: string[]) => client.call(name, ...args);
      const on = Object.assign(send, { options: optionsOf("a") });
      await assertRefusesSwitch(on, (at) => on.options = optionsOf("ab"[at]));
    } finally {
      await client.quit();
    }
  });
}

test("a proxy may change some of its Sentinels while a lock is held", async () => {
  const client = new Redis(redisServer.url);
  try {
    const optionsOf = (hosts: string) => ({
      sentinels: [...hosts].map((host) => ({ host, port: 26379 })),
    });
    const send = ([name, ...args]: string[]) => client.call(name, ...args);
    const on = Object.assign(send, { options: optionsOf("abc") });
    await withLock(on, "job", async () => {
      for (const hosts of ["bc", "abc", "cde", "ef"]) {
        on.options = optionsOf(hosts);
        await withLock(on, "order", () => {});
      }
    });
  } finally {
    await client.quit();
  }
});

test("a proxy may rotate its user and password while a lock is held", async () => {
  const pools = [
    north.url,
    `postgres://postgres:new@${north.host}:${north.port}${
      new URL(north.url).pathname
    }`,
  ].map(POOLS.pg);
  try {
    const { proxy, pick } = switchable(...pools);
    const on = postgres(proxy);
    await acquireLock(on, "held");
    pick(1);
    assertEquals(await withLock(on, "rotated", () => "ran"), "ran");
    await releaseAll(on, { force: true });
  } finally {
    await Promise.all(pools.map((pool) => pool.end()));
  }
});

test("a proxy may rotate a password in the query of its URL", async () => {
  const pools = ["one", "two"]
    .map((password) => POOLS.pg(`${north.url}?password=${password}`));
  try {
    const { proxy, pick } = switchable(...pools);
    const on = postgres(proxy);
    await acquireLock(on, "held:query");
    pick(1);
    assertEquals(await withLock(on, "rotated", () => "ran"), "ran");
    await releaseAll(on, { force: true });
  } finally {
    await Promise.all(pools.map((pool) => pool.end()));
  }
});

test("a proxy may move on between calls, but not during the first read of once(), and not back", async () => {
  const clients = [0, 1].map((db) => new Redis(redisServer.url, { db }));
  try {
    const { proxy, pick } = switchable(...clients);
    const load = (name: string) =>
      once(proxy, "moved", () => name, { keep: 0 });
    const first = load("north");
    pick(1);
    await assertRejects(() => load("south"), TypeError, MESSAGE);
    pick(0);
    assertEquals(await first, "north");
    pick(1);
    assertEquals(await load("south"), "south");
    pick(0);
    await assertRejects(() => load("north"), TypeError, MESSAGE);
  } finally {
    await Promise.all(clients.map((client) => client.quit()));
  }
});

test("a wrapper without options is refused once it has reached two databases, but can be shut down", async () => {
  const other = `postgres://postgres@${south.host}:${south.port}/postgres`;
  const pools = [north.url, other].map(POOLS.pg);
  try {
    const { proxy, pick } = switchable(...pools);
    const query = (sql: string) => proxy.query(sql);
    const on = postgres({
      query,
      connect: () => proxy.connect(),
      totalCount: 0,
    });
    await withLock(on, "north", () => {});
    pick(1);
    await withLock(on, "south", () => {});
    pick(0);
    await assertRejects(
      () => withLock(on, "north", neverCalled),
      TypeError,
      MESSAGE,
    );
    await releaseAll(on, { force: true });
  } finally {
    await Promise.all(pools.map((pool) => pool.end()));
  }
});
