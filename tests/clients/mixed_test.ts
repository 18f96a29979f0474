/**
 * What is particular to one client or another, and how all of them wait for one
 * lock together.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertMatch,
  assertRejects,
  assertThrows,
} from "@std/assert";
import { Buffer } from "node:buffer";
import { Redis as UpstashRedis } from "@upstash/redis";
import {
  Batch,
  ClusterBatch,
  Decoder,
  GlideClient,
} from "@valkey/valkey-glide";
import { Redis as Ioredis } from "ioredis";
import { createClient } from "redis";

import {
  acquireLock,
  type CommandFunction,
  DistributedLock,
  forceRelease,
  inspectLock,
  listLocks,
  LockBackendError,
  type LockEvent,
  LockLostError,
  LockNotAcquiredError,
  type LockTarget,
  once,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { clients, fourMethods, sameAsTheLast } from "../support/clients.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test, timersEnd, timersLeft } from "../support/test.ts";
import { until } from "../support/until.ts";
import { startUpstash, type UpstashServer } from "../support/upstash_server.ts";

let server: RedisServer;
let rest: UpstashServer;
before(async () => {
  server = await startRedis();
  rest = await startUpstash(server.url);
});
after(async () => {
  await rest.stop();
  await server.stop();
});

function upstash(settings: object = {}): UpstashRedis {
  const { url, token } = rest;
  return new UpstashRedis({ url, token, enableTelemetry: false, ...settings });
}

/** Texts that JSON has another meaning for, and one that it has none for. */
const AWKWARD = ["12345", "1e5", "007", "true", "null", '"x"', '{"a":1}', ""];

for (
  const [how, settings] of [
    ["as it comes", {}],
    ["without automaticDeserialization", { automaticDeserialization: false }],
    ["without base64", { responseEncoding: false }],
    ["without auto-pipelining", { enableAutoPipelining: false }],
  ] as const
) {
  test(`upstash ${how}: an owner or a key that looks like something else is text`, async () => {
    const on = upstash(settings);
    for (const text of AWKWARD.filter((text) => text !== "")) {
      const lock = new DistributedLock(on, text, text, 10);
      assertEquals(await lock.acquire(), true);
      assertEquals(await server.command("GET", text), text);
      const again = new DistributedLock(on, text, text, 10);
      assertEquals(await again.acquire(), true, "it is not known for its own");
      assertEquals((await inspectLock(on, text)).held, true);
      await lock.extend(20);
      assertEquals(await lock.release(), true);
      assertEquals(await again.release(), false);
    }
    for (const value of AWKWARD) {
      await server.command("SET", "theirs", value);
      assertEquals((await inspectLock(on, "theirs")).held, true, value);
      // The note that an extension leaves.
      await server.command("HSET", "{theirs}:since", value, 1);
      const info = await inspectLock(on, "theirs");
      assert(info.held && info.heldMs !== undefined, value);
      assertEquals(await forceRelease(on, "theirs"), true);
      assertEquals(await server.command("EXISTS", "theirs"), 0, value);
    }
    const locks = await acquireLock(on, ["1", "2", "true"], { fencing: true });
    assert(Number.isSafeInteger(locks.fencingToken));
    const found: string[] = [];
    for await (const { key } of listLocks(on, "*")) found.push(key);
    assertEquals(found.sort(), ["1", "2", "true"]);
    assertEquals(await locks.release(), true);
    await server.command("FLUSHALL");
  });
}

test("upstash: pipelines of the same client, at the same time, are none of ours", async () => {
  const on = upstash();
  const [lock, ...replies] = await Promise.all([
    acquireLock(on, "beside"),
    on.set("a", 1),
    on.incr("a"),
    on.multi().set("b", "x").get("b").exec(),
  ]);
  assertEquals(replies, ["OK", 2, ["OK", "x"]]);
  assertEquals(await lock.release(), true);
  await server.command("FLUSHALL");
});

test("upstash: what the server said is told, and the owner is not", async () => {
  const on = upstash();
  await server.command("LPUSH", "a list", "x");
  const owner = "an owner";
  const error = await assertRejects(
    () => new DistributedLock(on, "a list", owner, 10).acquire(),
    LockBackendError,
  );
  assertEquals(error.reply, "WRONGTYPE");
  const { cause } = error;
  assertInstanceOf(cause, Error);
  assertEquals(cause.name, "UpstashError");
  assertFalse(`${cause.stack} ${cause.message}`.includes(owner));
  await server.command("FLUSHALL");

  const wrong = upstash({ token: "another" });
  const refused = await assertRejects(
    () => acquireLock(wrong, "k"),
    LockBackendError,
  );
  assertEquals(refused.reply, "WRONGPASS");
});

test("GLIDE: a wrong password is named also if it connects lazily", async () => {
  await using guarded = await startRedis({ password: "right" });
  const client = await GlideClient.createClient({
    addresses: [{ host: guarded.host, port: guarded.port }],
    credentials: { password: "wrong" },
    lazyConnect: true,
  });
  const error = await acquireLock(client, "k").catch((error) => error);
  client.close();
  assertEquals(error.reply, "WRONGPASS");
});

/** Redis for a function: what answers is a client with a prefix of its own. */
function prefixed(prefix: string): Ioredis {
  return new Ioredis(server.url, { keyPrefix: prefix });
}

test(
  "a key prefix is the client's affair: who has it locks under it",
  async () => {
    const one = prefixed("app:");
    try {
      const send: CommandFunction = ([name, ...args]) =>
        one.call(name, ...args);
      const lock = await acquireLock(one, "k", { fencing: true });
      assertEquals(await server.command("GET", "app:k"), lock.owner);
      // The same prefix by another way, and no prefix.
      await assertRejects(() => acquireLock(send, "k"), LockNotAcquiredError);
      const bare = await acquireLock(upstash(), "k");
      const next = acquireLock(send, "k", { waitMs: 25_000, fencing: true });
      await until(
        "it stands in line",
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
  { allowTimers: "who waited listens on for a second" },
);

test(
  "a wrapper calls who waits, also where its client has a prefix",
  async () => {
    const one = prefixed("app:");
    const other = prefixed("app:");
    try {
      const lock = await acquireLock(fourMethods(one), "k");
      const next = acquireLock(other, "k", { waitMs: 25_000 });
      await until(
        "it stands in line",
        async () => await server.command("ZCARD", "app:{k}:line") === 1,
      );
      assertEquals(await lock.release(), true);
      // Given over by the release itself, and not found by asking later.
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
  { allowTimers: "who waited listens on for a second" },
);

test("nobody gets a lock beside holders that came by another key prefix", async () => {
  const one = prefixed("app:");
  const other = new Ioredis(server.url);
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

test("node-redis: prefix and options of a client are its own affair", async () => {
  const settings = { ...sameAsTheLast, url: server.url, keyPrefix: "app:" };
  const one = createClient(settings);
  const other = createClient({ ...sameAsTheLast, url: server.url });
  await Promise.all([one.connect(), other.connect()]);
  try {
    const lock = await acquireLock(one, "k");
    assertEquals(await server.command("GET", "app:k"), lock.owner);
    const bare = await acquireLock(other, "k");
    assertEquals(await server.command("GET", "k"), bare.owner);
    assertEquals(await lock.release(), true);
    assertEquals(await bare.release(), true);
    // Told to give up at once, it sends nothing.
    const signal = AbortSignal.abort();
    const told = other.withAbortSignal(signal);
    await assertRejects(() => acquireLock(told, "k"), LockBackendError);
    assertEquals(await server.command("EXISTS", "k"), 0);
  } finally {
    one.destroy();
    other.destroy();
  }
  await timersEnd();
});

test("a function that throws, or answers nothing of Redis, is an error", async () => {
  const bad = new Error("not today");
  const throwing = () => {
    throw bad;
  };
  const error = await assertRejects(
    () => acquireLock(throwing, "k", { ttl: 0.05 }),
    LockBackendError,
  );
  assertEquals(error.cause, bad);
  const silly = (() => 7) as unknown as CommandFunction;
  await assertRejects(
    () => acquireLock(silly, "k", { ttl: 0.05, throwOnFail: false }),
    LockBackendError,
  );
  await timersEnd();
});

test("what only writes commands down, or makes clients, is refused", () => {
  const stranger: unknown[] = [
    upstash().pipeline(),
    upstash().multi(),
    new Batch(false),
    new ClusterBatch(true),
    UpstashRedis,
    Ioredis,
  ];
  for (const on of stranger) {
    const error = assertThrows(
      () => new DistributedLock(on as LockTarget, "k", "owner", 10),
      TypeError,
    );
    for (const name of ["ioredis", "node-redis", "@upstash/redis", "GLIDE"]) {
      assert(error.message.includes(name), error.message);
    }
    assert(/Bun's RedisClient.*a function that sends/.test(error.message));
    assert(/set, get, del and eval.*memory\(\)/.test(error.message));
  }
});

/** A client as older versions have it, whose `exec` is another. */
function withExec(
  exec: (client: UpstashRedis) => unknown,
  settings?: object,
): UpstashRedis {
  return new Proxy(upstash(settings), {
    get: (it, name) => name === "exec" ? exec(it) : Reflect.get(it, name),
  });
}

const olderVersions = {
  "before 1.35.2, where `exec` is a pipeline's": () =>
    withExec((client) => () => client.pipeline().exec()),
  "before 1.34.4, without `exec`": () => withExec(() => undefined),
};

for (const [version, create] of Object.entries(olderVersions)) {
  test(`upstash ${version}: all is as with a newer one`, async () => {
    const on = create();
    const key = "12345";
    const lock = await acquireLock(on, key, { ttl: 1.5 });
    assertEquals(await server.command("GET", key), lock.owner);
    assert(Number(await server.command("PTTL", key)) <= 1_500);
    assertEquals(await acquireLock(on, key, { throwOnFail: false }), null);
    await lock.extend(20);
    for await (const other of listLocks(on, "*")) assertEquals(other.key, key);
    const next = acquireLock(on, key, { waitMs: 10_000, fencing: true });
    assertEquals(await lock.release(), true);
    const granted = await next;
    assert(granted.fencingToken! > 0);
    assertEquals(await granted.release(), true);
    const several = await acquireLock(on, ["a", "b"]);
    assertEquals(await several.release(), true);

    await server.command("HSET", key, "no", "lock");
    const error = await assertRejects(
      () => acquireLock(on, key),
      LockBackendError,
    );
    assertEquals(error.reply, "WRONGTYPE");
    await server.command("ACL", "SETUSER", "default", "-set");
    try {
      const error = await assertRejects(
        () => acquireLock(on, "another"),
        LockBackendError,
      );
      assertEquals(error.reply, "NOPERM");
      assertFalse(/[0-9a-f]{32}/.test(String(error.cause)));
    } finally {
      await server.command("ACL", "SETUSER", "default", "+set");
    }
    await server.command("FLUSHALL");
    await timersEnd();
  });
}

test("upstash: once its signal has aborted nothing is taken, deleted or granted", async () => {
  // It answers by itself then: with nothing, or the reason if that is text.
  for (const reason of [undefined, "OK", "1"]) {
    for (
      const [isOld, responseEncoding] of [
        [false, "base64"],
        [false, false],
        [true, "base64"],
      ]
    ) {
      const end = new AbortController();
      const settings = { signal: end.signal, responseEncoding };
      const on = isOld
        ? withExec(() => undefined, settings)
        : upstash(settings);
      const lock = await acquireLock(on, "aborted", { ttl: 20 });
      end.abort(reason);
      const doings = [
        () => lock.extend(),
        () => lock.release(),
        () => acquireLock(on, "another"),
        () => acquireLock(on, "another", { throwOnFail: false }),
        () => acquireLock(on, "another", { waitMs: Infinity }),
        () => acquireLock(on, "another", { fencing: true }),
        () => inspectLock(on, "aborted"),
      ];
      for (const does of doings) {
        const error = await assertRejects(does, LockBackendError);
        assert(/\(AbortError\)/.test(error.message), error.message);
      }
      assertEquals(lock.signal.aborted, false);
      await server.command("FLUSHALL");
    }
  }
  await timersEnd();
});

test("who waits is called by a server that knows no HELLO, as before version 6", async () => {
  const args = ["--rename-command", "HELLO", ""];
  await using old = await startRedis({ args });
  const connections = async () => {
    const stats = String(await old.command("INFO", "stats"));
    return Number(/total_connections_received:(\d+)/.exec(stats)![1]);
  };
  for (const { name, open } of clients) {
    // The others ask for the new protocol, or can't be called.
    if (!/^(ioredis5?|redis[45])$/.test(name)) continue;
    await using it = await open(old.url);
    const lock = await acquireLock(it.client, name);
    const before = await connections();
    const next = acquireLock(it.client, name, { waitMs: 10_000 });
    await until("it listens", async () => {
      const channels = await old.command("PUBSUB", "CHANNELS", "lock:inbox:*");
      return (channels as unknown[]).length > 0;
    });
    await lock.release();
    await (await next).release();
    assert(await connections() - before <= 2, name);
    await it.close();
    await until("nobody listens", async () => {
      const channels = await old.command("PUBSUB", "CHANNELS", "lock:inbox:*");
      return (channels as unknown[]).length === 0;
    });
  }
  await timersEnd();
});

for (const { name, open, isCalled } of clients) {
  if (isCalled) continue;
  test(`${name}: that nobody can call those who wait is told`, async () => {
    await using it = await open(server.url);
    const events: LockEvent[] = [];
    const on = redis(it.client as Ioredis, {
      onEvent: (event) => events.push(event),
    });
    const holder = await acquireLock(it.client, "told");
    const next = acquireLock(on, "told", { waitMs: 25_000, label: "patient" });
    await until(
      "it is told",
      () =>
        events.some(({ type, key, label }) =>
          type === "push-failed" && key === "told" && label === "patient"
        ),
    );
    await holder.release();
    await (await next).release();
    await until(
      "nothing is left",
      async () => await server.command("DBSIZE") === 0 && timersLeft() === 0,
    );
  });
}

/** Not one key is left, but for the index of queues, which expires by itself. */
async function assertNoKeys(): Promise<void> {
  const keys = await server.command("KEYS", "*") as string[];
  assertEquals(keys.filter((key) => key !== "lock:inbox:queues"), []);
}

test("all clients together: one line, in its order, whoever is called or asks", async () => {
  const key = "together";
  const open = await Promise.all(
    clients.map(async ({ name, open }) => ({
      name,
      it: await open(server.url),
    })),
  );
  try {
    const holder = await acquireLock(open[0].it.client, key);
    const order: number[] = [];
    let inside = 0;
    const all: Promise<void>[] = [];
    for (let round = 0; round < 2; round++) {
      for (const { it } of open) {
        const place = all.length;
        const waiting = acquireLock(it.client, key, {
          waitMs: 25_000,
          localTurns: 0,
        });
        all.push(waiting.then(async (lock) => {
          assertEquals(++inside, 1, "two inside");
          order.push(place);
          assert(lock.isAcquired());
          inside--;
          assertEquals(await lock.release(), true);
        }));
        await until(
          `${place + 1} in line`,
          async () =>
            await server.command("ZCARD", `{${key}}:line`) === place + 1,
        );
      }
    }
    await holder.release();
    await Promise.all(all);
    assertEquals(order, all.map((_, place) => place));
  } finally {
    for (const { it } of open) await it.close();
  }
  await timersEnd();
  await assertNoKeys();
});

test("all clients together: nobody starves, and never two inside", async () => {
  const key = "busy";
  const TURNS = 6;
  const open = await Promise.all(
    clients.map(async ({ name, open }) => ({
      name,
      it: await open(server.url),
    })),
  );
  try {
    let inside = 0;
    const served: string[] = [];
    await Promise.all(open.map(async ({ name, it }) => {
      // Each waiter by itself: none is served by a grant to another of its client.
      const options = { waitMs: 25_000, ttl: 30, localTurns: 0, label: name };
      let next = acquireLock(it.client, key, options);
      for (let turn = 1; turn <= TURNS; turn++) {
        const lock = await next;
        assertEquals(++inside, 1, "two inside");
        served.push(name);
        if (turn < TURNS) {
          next = acquireLock(it.client, key, options);
          await until(`${name} is in line`, async () => {
            const line = await server.command("ZRANGE", `{${key}}:line`, 0, -1);
            return (line as string[]).some((one) => one.endsWith(`:${name}`));
          });
        }
        inside--;
        assertEquals(await lock.release(), true);
      }
    }));
    // Whoever comes again stands behind those who wait, each of them once.
    for (const { name } of open) {
      const turns = served.flatMap((who, at) => who === name ? [at] : []);
      for (let i = 1; i < turns.length; i++) {
        const between = served.slice(turns[i - 1] + 1, turns[i]);
        const isOnceEach = new Set(between).size === between.length;
        assert(isOnceEach, `${between} before ${name} again: ${served}`);
      }
    }
  } finally {
    for (const { it } of open) await it.close();
  }
  await timersEnd();
  await assertNoKeys();
});

test("one who asks does so less often the longer it is the first in line", async () => {
  await using own = await startRedis();
  let asked = 0;
  const send: CommandFunction = (args) => {
    asked++;
    return own.command(...args);
  };
  const holder = await acquireLock(send, "held");
  const next = acquireLock(send, "held", { waitMs: 25_000 });
  await until("it stands there", () => asked > 12);
  const before = asked;
  const begunAt = performance.now();
  await until("it goes on", () => asked - before >= 10);
  // Of 120 ms each, give or take a half; it was asked every 25 ms at first.
  const tookMs = performance.now() - begunAt;
  assert(tookMs > 10 * 50, `10 times in ${tookMs} ms`);
  assertEquals(await holder.release(), true);
  assertEquals(await (await next).release(), true);
});

for (const { name, open } of clients) {
  test(`${name}: the owner is enough to release a lock that another process has`, async () => {
    await using it = await open(server.url);
    const key = `owner:${name}`;
    const owner = crypto.randomUUID();
    for (const options of [undefined, { permits: 2 }]) {
      const make = () =>
        new DistributedLock(it.client, key, owner, 600, options);
      if (options !== undefined && name === "minimal") continue;
      assertEquals(await make().acquire(), true);
      assertEquals(await make().release(), true);
      assertEquals(await make().release(), false, "it was released before");
      assertEquals(await server.command("EXISTS", key), 0);
    }
    // One that did not get the lock has nothing to release.
    const held = await acquireLock(it.client, key);
    const other = new DistributedLock(it.client, key, owner, 600);
    assertEquals([await other.acquire(), await other.release()], [
      false,
      false,
    ]);
    assertEquals(await held.release(), true);
  });

  test(`${name}: a key with other data is told from a lock that is taken`, async () => {
    await using it = await open(server.url);
    const key = `basket:${name}`;
    const overwrite = () => server.command("SET", key, '{"tea":1}');
    const lost = await assertRejects(
      () => withLock(it.client, key, overwrite),
      LockLostError,
    );
    assertMatch(lost.message, /overwritten/);
    for (const waitMs of [0, 300]) {
      const error = await assertRejects(
        () => acquireLock(it.client, key, { waitMs }),
        LockNotAcquiredError,
      );
      // Four methods ask by GET, which says nothing of an expiry.
      if (name === "minimal" && waitMs === 0) continue;
      assertMatch(`${error.cause}`, /no expiry, so it may hold other data/);
    }
    await server.command("SET", key, "a lock of another program", "EX", 60);
    const error = await assertRejects(
      () => acquireLock(it.client, key),
      LockNotAcquiredError,
    );
    assertEquals(error.cause, undefined);
    await server.command("DEL", key);
    await timersEnd();
  });
}

/** Clients that give bytes in place of text, and what closes them. */
const inBytes: Record<string, () => Promise<[LockTarget, () => unknown]>> = {
  async "node-redis"() {
    const client = createClient({
      ...sameAsTheLast,
      url: server.url,
      // Of simple strings and of all others.
      commandOptions: { typeMapping: { 36: Buffer, 43: Buffer } },
    });
    await client.connect();
    return [client as unknown as LockTarget, () => client.destroy()];
  },
  async "node-redis 3"() {
    const { createClient } = (await import("redis3")).default;
    const client = createClient({ url: server.url, return_buffers: true });
    return [client, () => client.end(true)];
  },
  async "GLIDE"() {
    const { hostname, port } = new URL(server.url);
    const client = await GlideClient.createClient({
      addresses: [{ host: hostname, port: Number(port) }],
      defaultDecoder: Decoder.Bytes,
    });
    return [client, () => client.close()];
  },
  async "a function"() {
    const client = new Ioredis(server.url);
    const toBytes = (reply: unknown): unknown =>
      typeof reply === "string"
        ? new TextEncoder().encode(reply)
        : Array.isArray(reply)
        ? reply.map(toBytes)
        : reply;
    const send: CommandFunction = async ([name, ...words]) =>
      toBytes(await client.call(name, ...words));
    return await Promise.resolve([send, () => client.disconnect()]);
  },
};

for (const [name, open] of Object.entries(inBytes)) {
  test(`${name}: replies in bytes are as good as text`, async () => {
    const [on, close] = await open();
    const key = `bytes:${name}`;
    const options = { waitMs: 50_000, fencing: true, localTurns: 0 };
    for (const more of [{}, { permits: 1 }]) {
      const held = await acquireLock(on, key, more);
      const waiting = acquireLock(on, key, { ...options, ...more });
      await until(
        "it waits",
        async () => await server.command("ZCARD", `{${key}}:line`) === 1,
      );
      assertEquals((await inspectLock(on, key)).waiting, 1);
      assertEquals(await held.release(), true);
      const next = await waiting;
      assert(next.fencingToken! > 0);
      await next.extend();
      assertEquals(await next.release(), true);
    }
    const several = await acquireLock(on, [`${key}:1`, `${key}:2`]);
    const found: string[] = [];
    for await (const { key } of listLocks(on, "bytes:*")) found.push(key);
    assertEquals(found.sort(), [`${key}:1`, `${key}:2`]);
    assertEquals(await several.release(), true);
    const results = [1, 2].map((n) => once(on, `${key}:once`, () => ({ n })));
    assertEquals(await Promise.all(results), [{ n: 1 }, { n: 1 }]);
    await close();
  }, { allowTimers: "who waited listens on for a second" });
}
