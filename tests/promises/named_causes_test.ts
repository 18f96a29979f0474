/** Errors name the cause, the key and the option, also where a client hides them. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertMatch,
  assertRejects,
  assertStringIncludes,
  assertThrows,
} from "@std/assert";
import { Buffer } from "node:buffer";
import { createServer } from "node:http";
import { Redis as Upstash } from "@upstash/redis";
import { GlideClient } from "@valkey/valkey-glide";
import { Redis } from "ioredis";
import { createClient } from "redis";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  listLocks,
  LockBackendError,
  LockReplicationError,
  type LockTarget,
  redis,
  redlock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { sameAsTheLast } from "../support/clients.ts";
import { freePort } from "../support/ports.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test } from "../support/test.ts";
import { until } from "../support/until.ts";

let server: RedisServer;
let client: Redis;
before(async () => {
  server = await startRedis();
  client = new Redis(server.url);
});
after(async () => {
  client.disconnect();
  await server.stop();
});

test("a client that can't connect is named as the cause", async () => {
  const url = `redis://127.0.0.1:${await freePort()}`;
  const ioredis = new Redis(url, { retryStrategy: () => 60_000 });
  ioredis.on("error", () => {});
  const nodeRedis = createClient({ ...sameAsTheLast, url });
  nodeRedis.on("error", () => {});
  nodeRedis.connect().catch(() => {});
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
}, { allowTimers: "what a client may still send is released for a while" });

test("a closed client is named, whatever it was asked for", async () => {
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
        'Cannot acquire "k": the client is subscribed to channels',
      );
    }
  }
  ioredis.disconnect();
  nodeRedis.destroy();
}, { allowTimers: "what a client may still send is released for a while" });

test("a mistake in a function is not called a silent server", async () => {
  const withoutItsObject = client.call as unknown as LockTarget;
  const { message, cause } = await assertRejects(
    () => acquireLock(withoutItsObject, "k", { ttl: 0.3 }),
    LockBackendError,
  );
  assertStringIncludes(message, "threw a TypeError: see the cause");
  assertInstanceOf(cause, TypeError);
}, { allowTimers: "what a client may still send is released for a while" });

test(
  "an answer of another server over HTTP is not called silence",
  async () => {
    const { Redis: Upstash } = await import("@upstash/redis");
    const answers = [
      ["<html>", "the answer is not that of Redis over HTTP"],
      ['{"ok":true}', "the answer is not that of Redis over HTTP"],
      [
        '{"error":"ERR max requests limit exceeded. Limit: 9, Usage: 9."}',
        "the server's limit of requests is exceeded",
      ],
    ];
    for (const [answer, says] of answers) {
      const http = createServer((request, response) => {
        request.resume();
        response.writeHead(answer.includes("ERR") ? 400 : 200).end(answer);
      });
      await new Promise<void>((done) => http.listen(0, "127.0.0.1", done));
      const { port } = http.address() as { port: number };
      const url = `http://127.0.0.1:${port}`;
      const on = new Upstash({ url, token: "x", enableTelemetry: false });
      await assertRejects(
        () => acquireLock(on, "k", { ttl: 0.3 }),
        LockBackendError,
        `Cannot acquire "k": ${says}`,
      );
      http.closeAllConnections();
      http.close();
    }
  },
  { allowTimers: "what a client may still send is released for a while" },
);

test("of several keys, the one that the server refuses is named", async () => {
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

test("data of others beside a lock is named as the cause", async () => {
  await server.command("RPUSH", "{spoilt}:fence", "no token");
  await assertRejects(
    () => acquireLock(client, "spoilt", { fencing: true }),
    LockBackendError,
    '"spoilt" or one of "{spoilt}:*" holds other data than a lock',
  );
});

test("with data of others beside it a lock is released, inspected and listed", async () => {
  const lock = await acquireLock(client, "beside");
  for (const name of ["line", "fence", "holders", "result", "since"]) {
    for (const [command, ...values] of [["SET", "a"], ["HSET", "a", "b"]]) {
      const key = `{beside}:${name}`;
      await server.command(command, key, ...values);
      assertEquals((await inspectLock(client, "beside")).held, true, name);
      const { value } = await listLocks(client, "beside").next();
      assertEquals(value?.key, "beside");
      if (name !== "line" || command !== "HSET") {
        await server.command("DEL", key);
      }
    }
  }
  assert(await lock.release());
  assertEquals(await server.command("EXISTS", "beside"), 0);
});

test("a missing right is named with the prefix of the client", async () => {
  const rights = ["~other:*", "&*", "+@all"];
  await server.command("ACL", "SETUSER", "ann", "on", ">secret", ...rights);
  const url = server.url.replace("//", "//ann:secret@");
  const keyPrefix = "app:";
  const ioredis = new Redis(url, { keyPrefix });
  const nodeRedis = createClient({ ...sameAsTheLast, url, keyPrefix });
  await nodeRedis.connect();
  for (const on of [ioredis, nodeRedis as LockTarget]) {
    await assertRejects(
      () => acquireLock(on, "k"),
      LockBackendError,
      'needs the right to "app:k" and "app:{k}:*"',
    );
  }
  ioredis.disconnect();
  nodeRedis.destroy();
});

test("a list of queues names the key whose right is missing", async () => {
  const rights = ["~jobs:*", "&*", "+@all"];
  await server.command("ACL", "SETUSER", "bob", "on", ">secret", ...rights);
  const bob = new Redis(server.url.replace("//", "//bob:secret@"));
  await assertRejects(
    () => listLocks(bob, "jobs:*", { waiting: true }).next(),
    LockBackendError,
    'needs the right to "lock:inbox:queues"',
  );
  bob.disconnect();
});

test("a replica does not say that the hold to release by force is over", async () => {
  await using replica = await startRedis();
  await replica.command("REPLICAOF", replica.host, await freePort());
  const on = new Redis(replica.url);
  const error = await forceRelease(on, "k", { id: "0" }).catch((it) => it);
  on.disconnect();
  assertEquals(error.reply, "READONLY");
});

test("a key without an expiry is named on a quorum, and by a mutex", async () => {
  await using second = await startRedis();
  const clients = [client, new Redis(second.url)];
  const key = "p:lock-endless";
  for (const one of clients) await one.set(key, "of the user");
  const mutex = new RedisMutex({ client, lockPrefix: "p" });
  const errors = await Promise.all([
    acquireLock(redlock([...clients, memory()]), key).catch((it) => it),
    mutex.lock("endless", { retryOptions: { retries: 0 } }).catch((it) => it),
  ]);
  clients[1].disconnect();
  await client.del(key);
  assertEquals(errors.map(({ cause }) => /no expiry/.test(cause)), [
    true,
    true,
  ]);
});

test("Upstash's refusal of a token is no silence, also without a code", async () => {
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

test("a sentinel in place of its server is suspected", async () => {
  await using sentinel = await startRedis({ sentinel: [] });
  const on = new Redis(sentinel.url);
  await assertRejects(
    () => inspectLock(on, "k"),
    LockBackendError,
    "the server answered ERR; it does not know EVALSHA: is it a sentinel?",
  );
  for (const options of [{}, { waitMs: 10_000 }, { permits: 2 }]) {
    await assertRejects(
      () => acquireLock(on, "k", options),
      LockBackendError,
      "which locks need; it does not know EVAL: is it a sentinel?",
    );
  }
  on.disconnect();
});

test("replicas that are missing are not reported as silence", async () => {
  const error = await assertRejects(
    () => acquireLock(client, "replicated", { replicas: 1, ttl: 1 }),
    LockReplicationError,
  );
  assertEquals(error.cause, undefined);
  const send = (words: string[]) => client.call(words[0], ...words.slice(1));
  const { message } = await assertRejects(
    () => acquireLock(send, "replicated", { replicas: 1 }),
    RangeError,
  );
  assertStringIncludes(message, "only clients of ioredis and node-redis");
});

test("what backends are made of is checked at once", () => {
  const wrong = (value: unknown) => value as never;
  assertThrows(
    () => redis(wrong(memory())),
    TypeError,
    "client must be a client, got a backend",
  );
  assertThrows(
    () => memory({ clock: wrong(Date) }),
    TypeError,
    "clock.wall must be a function, got undefined",
  );
});

test("GLIDE: a value that is no text does not hide the locks", async () => {
  const { hostname, port } = new URL(server.url);
  const glide = await GlideClient.createClient({
    addresses: [{ host: hostname, port: Number(port) }],
  });
  await client.set("glide:photo", Buffer.from([0xff, 0xd8]));
  const lock = await acquireLock(glide, "glide:lock");
  assertEquals(await keysOf(glide, "glide:*"), ["glide:lock", "glide:photo"]);
  assertEquals(await lock.release(), true);
  glide.close();
});

test("GLIDE: with compression, a lock with a long label is released", async () => {
  const glide = await GlideClient.createClient({
    addresses: [{ host: server.host, port: server.port }],
    compression: { enabled: true },
  });
  const options = { label: "a".repeat(200), throwOnFail: false };
  try {
    // The first lock of a client is taken by a script anyway.
    for (const key of ["packed:1", "packed:2"]) {
      const lock = await acquireLock(glide, key, options);
      assertEquals(await acquireLock(glide, key, options), null);
      assert(await client.pttl(key) > 0);
      assertEquals(await lock?.release(), true);
    }
  } finally {
    glide.close();
  }
});

test("a key that comes as bytes keeps its byte order mark", async () => {
  const send = ([name, ...args]: string[]) => client.callBuffer(name, ...args);
  await using lock = await acquireLock(client, "\ufeffmarked");
  assertEquals(await keysOf(send, "*marked"), [lock.key]);
});

test("ioredis: locks are found under a prefix that is a Buffer", async () => {
  const keyPrefix = Buffer.from("bytes:") as never;
  const prefixed = new Redis(server.url, { keyPrefix });
  try {
    await using lock = await acquireLock(prefixed, "mine");
    assertEquals(await keysOf(prefixed, "mi*"), [lock.key]);
  } finally {
    prefixed.disconnect();
  }
});

test("node-redis 3: locks are found under its prefix", async () => {
  const { createClient } = (await import("redis3")).default;
  const prefixed = createClient({ url: server.url, prefix: "app[1]:" });
  const lock = await acquireLock(prefixed, "mine");
  assertEquals(await server.command("EXISTS", "app[1]:mine"), 1);
  assertEquals(await keysOf(prefixed, "mi*"), ["mine"]);
  assertEquals(await lock.release(), true);
  prefixed.end(true);
});

async function keysOf(on: LockTarget, pattern: string): Promise<string[]> {
  const keys: string[] = [];
  for await (const { key } of listLocks(on, pattern)) keys.push(key);
  return keys.sort();
}

test("ioredis: a wrapper that can't be changed locks", async () => {
  const readOnly = new Proxy(client, {
    set: () => false,
    get: (it, name) => it[name]?.bind?.(it) ?? it[name],
  });
  assert(await (await acquireLock(readOnly, "read-only")).release());
});

test("node-redis 3: locks are found under a prefix that is a Buffer", async () => {
  const { createClient } = (await import("redis3")).default;
  const prefixed = createClient({
    url: server.url,
    prefix: Buffer.from("three:"),
  });
  try {
    await using lock = await acquireLock(prefixed, "mine");
    assertEquals(await keysOf(prefixed, "mi*"), [lock.key]);
  } finally {
    prefixed.end(true);
  }
});

test(
  "a refused connection is not blamed once another was accepted",
  async () => {
    await using own = await startRedis();
    await own.kill();
    const ioredis = new Redis(own.url, { retryStrategy: () => null });
    ioredis.on("error", () => {});
    const on = redis(ioredis);
    await until("it is refused", () => ioredis.status === "end");
    await own.restart();
    own.freeze();
    ioredis.connect().catch(() => {});
    await until("it is accepted", () => ioredis.status === "connect");
    await assertRejects(
      () => acquireLock(on, "k", { ttl: 0.3 }),
      LockBackendError,
      "not connected (the server is silent, or still loads its data)",
    ).finally(() => ioredis.disconnect());
  },
  { allowTimers: "what a client may still send is released for a while" },
);
