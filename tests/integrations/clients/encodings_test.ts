/**
 * Locks work when a client prefixes, compresses or decodes keys and values, and beside foreign
 * data.
 */
import { assert, assertEquals } from "@std/assert";
import { GlideClient } from "@valkey/valkey-glide";
import { Redis } from "ioredis";
import { Buffer } from "node:buffer";

import {
  acquireLock,
  type CommandFunction,
  fencedGet,
  fencedSet,
  inspectLock,
  listLocks,
  type LockTarget,
} from "@dreamer/utils/lock";
import { allClients, sameAsTheLast } from "../../support/redis/clients.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";

let client: Redis;
const server = useRedis({
  setUp() {
    client = new Redis(server.url);
  },
  tearDown: () => client.disconnect(),
});

test("a lock can be released, inspected and listed beside foreign data", async () => {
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

/** Values that a client could parse, or that look like one of the script's other replies. */
const AWKWARD_VALUES = [
  "",
  "0",
  "1",
  "1.0",
  "null",
  "OK",
  '"a"',
  '{"a": [1]}',
  "=",
  "\uFEFF€\0",
];

async function assertReadsExactValues(on: LockTarget, key: string) {
  assertEquals(await fencedGet(on, key, 1), null);
  for (const value of AWKWARD_VALUES) {
    await fencedSet(on, key, value, 1);
    assertEquals(await fencedGet(on, key, 1), value);
  }
}

for (const { name, open } of allClients) {
  test(`${name}: fencedGet() returns exactly the string that was written`, async () => {
    await using it = await open(server.url);
    await assertReadsExactValues(it.client, `exact:${name}`);
  });
}

test("fencedGet() returns a string although the client returns buffers", async () => {
  const send: CommandFunction = ([name, ...words]) =>
    client.callBuffer(name, ...words);
  await assertReadsExactValues(send, "exact:buffers");
});

test("GLIDE: listLocks() works although a key has a binary value", async () => {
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
    // Use two locks, because a client acquires its first with a script instead of SET.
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

test("a key that is returned as bytes keeps its byte order mark", async () => {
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

test("ioredis: a read-only wrapper can acquire locks", async () => {
  const readOnly = new Proxy(client, {
    set: () => false,
    get: (it, name) =>
      Reflect.get(it, name)?.bind?.(it) ?? Reflect.get(it, name),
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

test("node-redis: locks are listed with a keyPrefix or a type mapping", async () => {
  const { createClient } = await import("redis");
  const all = [
    { keyPrefix: "app:" },
    { commandOptions: { typeMapping: { 36: Buffer } } },
  ];
  for (const settings of all) {
    const client = createClient({
      ...sameAsTheLast,
      ...settings,
      url: server.url,
    });
    await client.connect();
    const on = client as unknown as LockTarget;
    const lock = await acquireLock(on, "listed:1");
    const found: string[] = [];
    for await (const { key } of listLocks(on, "listed:*")) found.push(key);
    assertEquals(found, ["listed:1"]);
    await lock.release();
    client.destroy();
  }
});

test("locks are listed through a function or a wrapper that hides its client's keyPrefix", async () => {
  const hidden = new Redis(server.url, { keyPrefix: "app[1]:" });
  const names = ["call", "set", "eval", "evalsha", "scan"] as const;
  const wrapper = Object.fromEntries(
    names.map((name) => [name, hidden[name].bind(hidden)]),
  ) as unknown as LockTarget;
  const send = ([name, ...args]: string[]) =>
    hidden.call(name.toLowerCase(), ...args);
  const sendWithPrefix = async (command: string[]) => {
    if (command[0] !== "SCAN") return await send(command);
    const match = `app\\[1\\]:${command[3]}`;
    const [cursor, keys] = await hidden.scan(command[1], "MATCH", match);
    return [cursor, keys.map((key) => key.replace("app[1]:", ""))];
  };
  try {
    await using _own = await acquireLock(wrapper, "hidden:own");
    await using _other = await acquireLock(client, "app1:hidden:other");
    // A scan with the prefix twice would find only this key.
    await using _nested = await acquireLock(wrapper, "app[1]:hidden:nested");
    for (const on of [wrapper, send, sendWithPrefix]) {
      const found: string[] = [];
      for await (const { key } of listLocks(on, "hidden:*")) found.push(key);
      assertEquals(found, ["hidden:own"]);
    }
  } finally {
    hidden.disconnect();
  }
});
