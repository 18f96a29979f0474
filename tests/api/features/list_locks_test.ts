/** `listLocks()` and the list of the status page, on a server that has many other keys. */
import { assert, assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  type Backend,
  listLocks,
  type ListLocksOptions,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { lockPage } from "@dreamer/utils/lock/page";
import type { View } from "../../../src/addons/page/view.ts";
import { recordWarnings } from "../../support/recorded_warnings.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { fullView } from "../../support/web/page_server.ts";

let client: Redis;
let other: Redis;

const server = useRedis({
  setUp() {
    [client, other] = [new Redis(server.url), new Redis(server.url)];
  },
  tearDown() {
    client.disconnect();
    other.disconnect();
  },
});

/** Returns a backend, and a function that reports how many commands the backend has sent. */
function counting(): [on: Backend, sent: () => number] {
  let sent = 0;
  const on = redis((args: string[]) => {
    sent++;
    return client.call(args[0], ...args.slice(1));
  });
  return [on, () => sent];
}

const SUBSCRIBED = { allowTimers: "a waiter stays subscribed for a second" };

test(
  "listLocks() and the status page find a lock with waiters among many other keys",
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

test("listLocks() needs few commands for thousands of foreign keys", async () => {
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

test("the status page refreshes a dozen locks with few commands", async () => {
  const [counted, sent] = counting();
  const keys = Array.from({ length: 12 }, (_, i) => `lock:few:${i}`);
  const locks = await acquireLock(client, keys, { ttl: 30 });
  const page = lockPage(counted);
  assertEquals((await fullView(page)).total, 12);
  // Count the commands of a later refresh, which the page repeats every two seconds.
  const before = sent();
  await page(new Request("http://localhost/?part=data"));
  assert(sent() - before <= 3, `${sent() - before} commands`);
  await locks.release();
});

test("listLocks() yields a key once, even if the scan repeats it", async () => {
  const on = memory();
  await acquireLock(on, "k");
  on.scan = async function* () {
    yield* ["k", "free", "k"];
  };
  const keys: string[] = [];
  for await (const { key } of listLocks(on, "*")) keys.push(key);
  assertEquals(keys, ["k"]);
});

test("`waiting` warns once when it reaches its limit of queues", async () => {
  using warnings = recordWarnings();
  const fill =
    "for i = 1, ARGV[1] do redis.call('ZADD', KEYS[1], 9e9, 'lock:' .. i) end";
  const counts = [];
  for (const queues of [999, 1_500, 1_500]) {
    await server.command("EVAL", fill, 1, "lock:inbox:queues", queues);
    await listLocks(client, "lock:ann:*", { waiting: true }).next();
    counts.push(warnings.all.length);
  }
  await server.command("FLUSHALL");
  assertEquals(counts, [0, 1, 1]);
});
