/** What can be seen of locks on a server that is shared with much else. */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { Buffer } from "node:buffer";
import { Redis } from "ioredis";

import {
  acquireLock,
  type Backend,
  type DistributedLock,
  forceRelease,
  inspectLock,
  listLocks,
  type ListLocksOptions,
  LockBackendError,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { lockPage } from "@dreamer/utils/lock/page";
import { systemClock } from "../../src/core/util/clock.ts";
import type { View } from "../../src/page/view.ts";
import { keysLeft } from "../support/keys_left.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";

let server: RedisServer;
let client: Redis;
let other: Redis;

before(async () => {
  server = await startRedis();
  [client, other] = [new Redis(server.url), new Redis(server.url)];
});

after(async () => {
  client.disconnect();
  other.disconnect();
  await timersEnd();
  await server.stop();
});

/** The server by way of a function, and how many commands that has sent. */
function counting(): [on: Backend, sent: () => number] {
  let sent = 0;
  const on = redis((args: string[]) => {
    sent++;
    return client.call(args[0], ...args.slice(1));
  });
  return [on, () => sent];
}

const SUBSCRIBED = { allowTimers: "who waited stays subscribed for a second" };

test("a lock that was waited for counts from its grant", async () => {
  const first = await acquireLock(client, "lock:a", { ttl: 20 });
  const waiting = acquireLock(other, "lock:a", { ttl: 20, waitMs: 30_000 });
  const waited = async () => (await inspectLock(client, "lock:a")).line?.[0];
  await until("it waits", async () => ((await waited())?.waitedMs ?? 0) > 300);
  await first.release();
  const second = await waiting;
  const { heldMs, leaseMs } = await inspectLock(client, "lock:a");
  assert(heldMs! < 300, `${heldMs} ms`);
  assertEquals(leaseMs, 20_000);
  await second.release();
}, SUBSCRIBED);

test("a lock that is extended by another time counts from its grant", async () => {
  for (const ttl of [5, 60]) {
    const lock = await acquireLock(client, "lock:short", { ttl: 20 });
    await lock.extend(ttl);
    // The note comes a moment after the answer.
    await until("it has been held for a moment", async () => {
      const { heldMs = Infinity } = await inspectLock(client, "lock:short");
      return heldMs < 5_000;
    });
    await lock.release();
  }
});

test("each of several holders is told by itself", async () => {
  const shared = { shared: true, ttl: 20 };
  const first = await acquireLock(client, "lock:b", { ...shared, label: "a" });
  const firstMs = async () =>
    (await inspectLock(client, "lock:b")).holders?.[0].heldMs ?? 0;
  await until("some time has passed", async () => await firstMs() > 1_300);
  assert((await inspectLock(client, "lock:b")).heldMs! > 1_300, "while alone");
  const second = await acquireLock(other, "lock:b", { ...shared, label: "b" });
  await first.extend();
  // The note about the extended one comes a moment after the answer.
  await until("the first has held it for longer", async () => {
    const { holders, kind } = await inspectLock(client, "lock:b");
    const [a, b] = ["a", "b"].map((label) =>
      holders!.find((holder) => holder.label === label)!
    );
    assertEquals(kind, "shared");
    assert(a.id !== b.id);
    return a.heldMs! > b.heldMs!;
  });
  await Promise.all([first.release(), second.release()]);
  assertEquals(await keysLeft(server), 0);
});

test(
  "locks with waiters are found among many other keys, and by the page",
  async () => {
    const fill = "for i = 1, 50000 do redis.call('SET', 'other:' .. i, i) end";
    await server.command("EVAL", fill, 0);
    const held = await acquireLock(client, "lock:queue", { ttl: 30 });
    const waiting = withLock(other, "lock:queue", () => {}, { waitMs: 60_000 });
    const page = lockPage(client);
    const found = async () => {
      const locks = [];
      for await (const lock of listLocks(client, "lock:*", { waiting: true })) {
        locks.push(lock.key);
      }
      return locks.join();
    };
    await until("it is found", async () => await found() === "lock:queue");
    const address = "http://localhost/?part=data";
    const view: View = await (await page(new Request(address))).json();
    assertEquals([view.waiting, view.rows[0].key], [1, "lock:queue"]);
    await held.release();
    await waiting;
    await until("it is found no more", async () => await found() === "");
    await server.command("FLUSHALL");
  },
  SUBSCRIBED,
);

test("listLocks() takes few commands for many keys of others", async () => {
  const fill = "for i = 1, 5000 do redis.call('SET', 'other:' .. i, i) end";
  await server.command("EVAL", fill, 0);
  const [counted, sent] = counting();
  const ttl = 30;
  const locks = [
    await acquireLock(client, "lock:exclusive", { ttl }),
    await acquireLock(client, "lock:shared", { ttl, shared: true }),
  ];
  const list = async (options?: ListLocksOptions) => {
    const before = sent();
    const keys: string[] = [];
    for await (const { key } of listLocks(counted, "*", options)) {
      keys.push(key);
    }
    return { keys: keys.sort(), commands: sent() - before };
  };
  const ours = await list({ foreign: false });
  assertEquals(ours.keys, ["lock:exclusive", "lock:shared"]);
  assert(ours.commands < 50, `${ours.commands} commands`);
  const all = await list();
  assertEquals(all.keys.length, 5_002);
  assert(all.commands < 100, `${all.commands} commands`);
  await Promise.all(locks.map((lock) => lock.release()));
  await server.command("FLUSHALL");
});

test("an open page with a dozen locks takes few commands", async () => {
  const [counted, sent] = counting();
  const keys = Array.from({ length: 12 }, (_, i) => `lock:few:${i}`);
  const locks = await acquireLock(client, keys, { ttl: 30 });
  const page = lockPage(counted);
  const ask = () => page(new Request("http://localhost/?part=data"));
  assertEquals((await (await ask()).json()).total, 12);
  // Once more, as every two seconds.
  const before = sent();
  await ask();
  assert(sent() - before <= 3, `${sent() - before} commands`);
  await locks.release();
});

test("a client gives its label to all of its locks", async () => {
  const here = redis(client, { label: "web-3 pid 7" });
  const labelOf = async (key: string) => (await inspectLock(client, key)).label;
  await withLock(here, "lock:c", async () => {
    assertEquals(await labelOf("lock:c"), "web-3 pid 7");
  });
  await withLock(here, "lock:c", async () => {
    assertEquals(await labelOf("lock:c"), "mine");
  }, { label: "mine" });
  // As each call has on Cloudflare.
  await withLock(here.copy!(systemClock), "lock:c", async () => {
    assertEquals(await labelOf("lock:c"), "web-3 pid 7");
  });
});

test("holders that died leave no notes to the next", async () => {
  const notes = () => server.command("HKEYS", "{lock:d}:since");
  for (let i = 0; i < 3; i++) {
    const { owner } = await extended("lock:d");
    await until("it is noted", async () => String(await notes()) === owner);
    await server.command("DEL", "lock:d");
  }
});

/** A lock that was extended by another time than its own, which is noted. */
async function extended(key: string): Promise<DistributedLock> {
  const lock = await acquireLock(client, key, { ttl: 20 });
  await lock.extend(30);
  return lock;
}

test("forceRelease() says so if it can't release a lock whose value is not text", async () => {
  await client.set("raw", Buffer.from([0xff, 0xfe]), "PX", 60_000);
  await assertRejects(
    () => forceRelease(client, "raw"),
    LockBackendError,
    "not text",
  );
  assertEquals(await client.del("raw"), 1);
});

test("forceRelease() does not call an owner with U+FFFD not text if it was just released", async () => {
  await client.set("replaced", "host \ufffd", "PX", 60_000);
  const on = redis(async ([name, ...args]: string[]) => {
    const reply = await client.call(name, ...args);
    // Its holder releases it as soon as it was seen.
    if (String(reply).includes("\ufffd")) await client.del("replaced");
    return reply;
  });
  assertEquals(await forceRelease(on, "replaced"), true);
});

test("forceRelease() releases many holders at the same time", async () => {
  const holders = await Promise.all(
    Array.from(
      { length: 20 },
      () => acquireLock(other, "many", { shared: true }),
    ),
  );
  let [open, mostOpen] = [0, 0];
  const on = redis(([name, ...args]: string[]) => {
    mostOpen = Math.max(mostOpen, ++open);
    return client.call(name, ...args).finally(() => open--);
  });
  assertEquals(await forceRelease(on, "many"), true);
  assert(mostOpen > 1, "one round trip for each");
  for (const lock of holders) assertEquals(await lock.release(), false);
});
