/** Errors name the cause and hide secrets, however a client reports the failure. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertMatch,
  assertNotMatch,
  assertRejects,
  assertStringIncludes,
} from "@std/assert";
import { Redis as Upstash } from "@upstash/redis";
import { Cluster, Redis } from "ioredis";
import { createServer } from "node:http";
import { inspect } from "node:util";
import { createClient } from "redis";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  listLocks,
  LockBackendError,
  type LockEvent,
  LockReplicationError,
  type LockTarget,
  redis,
  redlock,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../src/backends/redis/clients/ioredis.ts";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import {
  allClients,
  clients,
  sameAsTheLast,
} from "../../support/redis/clients.ts";
import {
  assertBackendError,
  caught,
  neverCalled,
  wrong,
} from "../../support/errors.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

let client: Redis;
const server = useRedis({
  setUp() {
    client = new Redis(server.url);
  },
  tearDown: () => client.disconnect(),
});

test("a client that can't connect is named as the cause", async () => {
  await using dead = await startRedis();
  await dead.kill();
  const { url } = dead;
  const ioredis = new Redis(url, { retryStrategy: () => 60_000 });
  ioredis.on("error", () => {});
  const nodeRedis = createClient({ ...sameAsTheLast, url });
  nodeRedis.on("error", () => {});
  nodeRedis.connect().catch(() => {});
  await until(
    "ioredis has failed to connect",
    () => ioredis.status === "reconnecting",
  );
  const all: [LockTarget, RegExp][] = [
    [ioredis, /; the client is not connected \(ECONNREFUSED\)$/],
    [nodeRedis as LockTarget, /; the client is not connected$/],
  ];
  let bunClient;
  if ("Bun" in globalThis) {
    const name: string = "bun";
    const { RedisClient } = await import(name);
    bunClient = new RedisClient(url);
    all.push([bunClient, /; the client is not connected$/]);
  }
  for (const [on, cause] of all) {
    for (const waitMs of [0, 50]) {
      const { message } = await assertRejects(
        () => acquireLock(on, "k", { ttl: 0.3, waitMs }),
        LockBackendError,
      );
      assertMatch(message, cause);
    }
  }
  bunClient?.close();
  ioredis.disconnect();
  nodeRedis.destroy();
}, { allowTimers: "the clean-up of a failed attempt is retried" });

test("every call names a closed client as the cause", async () => {
  const closed = new Redis(server.url);
  const lock = await acquireLock(closed, "closed");
  closed.disconnect();
  for (
    const call of [
      () => inspectLock(closed, "closed"),
      () => forceRelease(closed, "closed"),
      () => lock.release(),
    ]
  ) await assertRejects(call, LockBackendError, "the client is closed");
});

test("acquireLock() rejects if a node-redis client was never connected", async () => {
  for (const { name, open } of clients) {
    // ioredis connects by itself, and so does version 3.
    if (!name.startsWith("redis") || name === "redis3") continue;
    await using it = await open(server.url, { connect: false });
    const key = "unconnected";
    const error = await caught(() => acquireLock(it.client, key));
    assertBackendError(error, key, undefined);
  }
});

test("a client that is subscribed is named as the cause", async () => {
  const { Redis: Redis5 } = await import("ioredis5");
  const { createClient: createClient5 } = await import("redis5");
  const ioredis = new Redis5(server.url);
  await ioredis.subscribe("news");
  const nodeRedis = createClient5({ ...sameAsTheLast, url: server.url });
  await nodeRedis.connect();
  await nodeRedis.subscribe("news", () => {});
  for (const on of [ioredis, nodeRedis as unknown as LockTarget]) {
    for (const waitMs of [0, 50]) {
      await assertRejects(
        () => acquireLock(on, "k", { waitMs }),
        LockBackendError,
        'Cannot acquire "k": the client is in subscriber mode',
      );
    }
  }
  ioredis.disconnect();
  nodeRedis.destroy();
}, { allowTimers: "the clean-up of a failed attempt is retried" });

test("a bug in a command function is not reported as a timeout", async () => {
  const withoutItsObject = client.call as unknown as LockTarget;
  const { message, cause } = await assertRejects(
    () => acquireLock(withoutItsObject, "k", { ttl: 0.3 }),
    LockBackendError,
  );
  assertStringIncludes(message, "threw a TypeError: see the cause");
  assertInstanceOf(cause, TypeError);
}, { allowTimers: "the clean-up of a failed attempt is retried" });

test(
  "an unexpected HTTP reply is not reported as a timeout",
  async () => {
    const cases = [
      ["<html>", "the response is not a Redis reply"],
      ['{"ok":true}', "the response is not a Redis reply"],
      [
        '{"error":"ERR max requests limit exceeded. Limit: 9, Usage: 9."}',
        "the server's request limit is exceeded",
      ],
    ];
    for (const [body, message] of cases) {
      const http = createServer((request, response) => {
        request.resume();
        response.writeHead(body.includes("ERR") ? 400 : 200).end(body);
      });
      await new Promise<void>((done) => http.listen(0, "127.0.0.1", done));
      const { port } = http.address() as { port: number };
      const url = `http://127.0.0.1:${port}`;
      const on = new Upstash({ url, token: "x", enableTelemetry: false });
      await assertRejects(
        // A shorter lease would also shorten the wait for the reply.
        () => acquireLock(on, "k", { ttl: 5 }),
        LockBackendError,
        `Cannot acquire "k": ${message}`,
      );
      http.closeAllConnections();
      http.close();
    }
  },
  { allowTimers: "the clean-up of a failed attempt is retried" },
);

test("with several keys, the error names the key that the server refuses", async () => {
  await server.command("HSET", "b", "a", "hash");
  for (const waitMs of [0, 50]) {
    const error = await assertRejects(
      () => acquireLock(client, ["a", "b", "c"], { waitMs }),
      LockBackendError,
    );
    assertEquals([error.key, error.reply], ["b", "WRONGTYPE"]);
  }
  assertEquals(await server.command("EXISTS", "a"), 0);
});

test("foreign data beside a lock is named as the cause", async () => {
  await server.command("RPUSH", "{spoilt}:fence", "no token");
  await assertRejects(
    () => acquireLock(client, "spoilt", { fencing: true }),
    LockBackendError,
    '"spoilt" or one of "{spoilt}:*" holds data that is not a lock',
  );
});

test("the error for a missing permission includes the client's key prefix", async () => {
  const permissions = ["~other:*", "&*", "+@all"];
  await server.command(
    "ACL",
    "SETUSER",
    "ann",
    "on",
    ">secret",
    ...permissions,
  );
  const url = server.url.replace("//", "//ann:secret@");
  const keyPrefix = "app:";
  const ioredis = new Redis(url, { keyPrefix });
  const nodeRedis = createClient({ ...sameAsTheLast, url, keyPrefix });
  await nodeRedis.connect();
  for (const on of [ioredis, nodeRedis as LockTarget]) {
    await assertRejects(
      () => acquireLock(on, "k"),
      LockBackendError,
      'needs permission for the keys "app:k" and "app:{k}:*"',
    );
  }
  ioredis.disconnect();
  nodeRedis.destroy();
});

test("listLocks() names the key that it has no permission for", async () => {
  const permissions = ["~jobs:*", "&*", "+@all"];
  await server.command(
    "ACL",
    "SETUSER",
    "bob",
    "on",
    ">secret",
    ...permissions,
  );
  const bob = new Redis(server.url.replace("//", "//bob:secret@"));
  await assertRejects(
    () => listLocks(bob, "jobs:*", { waiting: true }).next(),
    LockBackendError,
    'needs permission for the keys "lock:inbox:queues"',
  );
  bob.disconnect();
});

test("forceRelease() on a replica fails instead of returning false", async () => {
  await using replica = await startRedis();
  await using primary = await startProxy(server.port);
  primary.refuse(true);
  await replica.command("REPLICAOF", primary.host, primary.port);
  const on = new Redis(replica.url);
  const error = await forceRelease(on, "k", { id: "0" }).catch((it) => it);
  on.disconnect();
  assertEquals(error.reply, "READONLY");
});

test("a quorum and RedisMutex report that a taken key has no expiry", async () => {
  await using second = await startRedis();
  const clients = [client, new Redis(second.url)];
  const key = "p:lock-endless";
  for (const one of clients) await one.set(key, "of the user");
  const mutex = new RedisMutex({ client, lockPrefix: "p" });
  const quorum = redlock([...clients, memory()], { serverTimeoutMs: 10_000 });
  const errors = await Promise.all([
    acquireLock(quorum, key).catch((it) => it),
    mutex.lock("endless", { retryOptions: { retries: 0 } }).catch((it) => it),
  ]);
  clients[1].disconnect();
  await client.del(key);
  assertEquals(errors.map(({ cause }) => /no expiry/.test(cause)), [
    true,
    true,
  ]);
});

test("a token that Upstash refuses is reported as NOAUTH", async () => {
  let requests = 0;
  const http = createServer((_, response) => {
    requests++;
    response.writeHead(401).end('{"error":"Unauthorized"}');
  });
  await new Promise<void>((done) => http.listen(0, "127.0.0.1", done));
  const { port } = http.address() as { port: number };
  const on = new Upstash({ url: `http://127.0.0.1:${port}`, token: "wrong" });
  const error = await acquireLock(on, "k").catch((it) => it);
  http.close();
  http.closeAllConnections();
  assertEquals([error.reply, requests], ["NOAUTH", 1]);
});

test("the error suggests that the server may be a Sentinel", async () => {
  await using sentinel = await startRedis({ sentinel: [] });
  const on = new Redis(sentinel.url);
  await assertRejects(
    () => inspectLock(on, "k"),
    LockBackendError,
    "the server replied with ERR; it does not support EVALSHA, so it may be a Sentinel",
  );
  for (const options of [{}, { waitMs: 10_000 }, { permits: 2 }]) {
    await assertRejects(
      () => acquireLock(on, "k", options),
      LockBackendError,
      "which locks need; it does not support EVAL, so it may be a Sentinel",
    );
  }
  on.disconnect();
});

test("missing replicas are not reported as a timeout", async () => {
  const error = await assertRejects(
    () => acquireLock(client, "replicated", { replicas: 1 }),
    LockReplicationError,
  );
  assertEquals(error.cause, undefined);
  const send = (words: string[]) => client.call(words[0], ...words.slice(1));
  const { message } = await assertRejects(
    () => acquireLock(send, "replicated", { replicas: 1 }),
    RangeError,
  );
  assertStringIncludes(message, "replicas needs ioredis, or node-redis");
});

test(
  "an earlier refused connection is not named as the cause once the server accepts a new one",
  async () => {
    await using own = await startRedis();
    await own.kill();
    const ioredis = new Redis(own.url, { retryStrategy: () => null });
    ioredis.on("error", () => {});
    const on = redis(ioredis);
    await until("the connection is refused", () => ioredis.status === "end");
    await own.restart();
    own.freeze();
    ioredis.connect().catch(() => {});
    await until(
      "the connection is accepted",
      () => ioredis.status === "connect",
    );
    await assertRejects(
      () => acquireLock(on, "k", { ttl: 0.3 }),
      LockBackendError,
      "not connected (the server is unresponsive, or is still loading its data)",
    ).finally(() => ioredis.disconnect());
  },
  { allowTimers: "the clean-up of a failed attempt is retried" },
);

test("a message shows at most 200 characters of a key", async () => {
  const key = `${"k".repeat(199)}😀${"$&".repeat(5_000)}`;
  await server.command("HSET", key, "field", "value");
  const released = await acquireLock(memory(), key);
  await released.release();
  const redlock = new Redlock([memory()], { maxRetryAttempts: 0 });
  const errors = await Promise.all([
    () => acquireLock(client, key),
    () => acquireLock(memory(), key, { ttl: -1 }),
    () => acquireLock(memory(), key, wrong({ tll: 1 })),
    () => released.assertHeld(),
    () =>
      redlock.withLock(
        key,
        10_000,
        () => redlock.withLock(key, 10_000, neverCalled),
      ),
  ].map(caught));
  for (const { message } of errors) {
    assert(message.includes(`${"k".repeat(199)}…`), message);
    assertFalse(message.includes("$&"), message);
  }
  assertEquals((errors[0] as LockBackendError).key, key);
  await server.command("DEL", key);
});

test("a pipeline or a transaction is refused in place of a client", async () => {
  const nodeRedis = createClient({ ...sameAsTheLast, url: server.url });
  for (const on of [client.pipeline(), client.multi(), nodeRedis.multi()]) {
    await assertRejects(
      () => acquireLock(wrong(on), "k"),
      TypeError,
      "Cannot use this client: the first argument must",
    );
  }
});

test("no error or event of a refused login contains the password, a URL or an owner", async () => {
  await using closed = await startRedis({ password: "the-right-one" });
  const url = closed.url.replace("the-right-one", "hunter2");
  for (const { name, open } of allClients) {
    const events: LockEvent[] = [];
    const onEvent = (event: LockEvent) => void events.push(event);
    const errors: unknown[] = [];
    // Some clients already fail to open, with an error that isn't the library's.
    const opening = open(url, { connect: false, offline: "fail" });
    const it = await opening.catch(() => undefined);
    if (it === undefined) continue;
    const on = redis(it.client as IoredisClient, { onEvent });
    for (const options of [{}, { waitMs: 100 }, { fencing: true }]) {
      await acquireLock(on, "lock:login", { ttl: 0.5, ...options })
        .catch((error) => errors.push(error));
    }
    assertEquals(errors.length, 3, name);
    const text = inspect([errors, events], { depth: 99, showHidden: true });
    assertNotMatch(text, /hunter2|redis:\/\/|[0-9a-f]{32}/, name);
    await it.close();
  }
  await timersEnd();
});

const password = "hunter2";
const options = { enableOfflineQueue: false };
const CLIENTS: Record<string, (host: string, port: number) => Redis | Cluster> =
  {
    "one server": (host, port) =>
      new Redis({ ...options, host, port, password }),
    "a Cluster": (host, port) =>
      new Cluster([{ host, port }], { ...options, redisOptions: { password } }),
    "a sentinel": (host, port) =>
      new Redis({
        ...options,
        name: "main",
        sentinels: [{ host, port }],
        sentinelPassword: password,
      }),
  };

for (const [name, open] of Object.entries(CLIENTS)) {
  test(
    `ioredis: a login that ${name} rejects is named as the cause, and ioredis still prints it`,
    async () => {
      await using server = await startRedis({ password: "right" });
      const { error: print } = console;
      let printed = "";
      console.error = (text) => printed += text;
      const client = open(server.host, server.port);
      try {
        const on = redis(client);
        await until(
          "ioredis has printed the error",
          () => printed.includes("Unhandled error"),
        );
        await until(
          "the client reconnects",
          () => /connect/.test(client.status),
        );
        const error = await assertRejects(
          () => acquireLock(on, "k"),
          LockBackendError,
          "the client is not connected (the server rejected the login: WRONGPASS)",
        );
        assert(!inspect(error, { depth: 9 }).includes(password));
      } finally {
        client.on("error", () => {});
        client.disconnect();
        console.error = print;
      }
    },
    { allowTimers: "the clean-up of a failed attempt is retried" },
  );
}
