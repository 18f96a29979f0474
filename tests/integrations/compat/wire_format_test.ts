/**
 * Other versions share servers with this one during a rolling upgrade. These tests play such a
 * process by writing the keys and messages of wire format 1 themselves.
 */
import { assert, assertEquals, assertMatch } from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  DistributedLock,
  fencedGet,
  fencedSet,
  forceRelease,
  inspectLock,
  type LockOptions,
  redlock,
} from "@dreamer/utils/lock";
import { Debounce } from "@dreamer/utils/lock/upstash";
import { untilNotifiable } from "../../support/notifiable.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { after, before, test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const SUBSCRIBED = "a waiter stays subscribed for a second";
const PATIENT = { ttl: 20, waitMs: 40_000, throwOnFail: true } as const;

let servers: RedisServer[];
let server: RedisServer;
let client: Redis;

before(async () => {
  servers = await Promise.all([1, 2, 3].map(() => startRedis()));
  [server] = servers;
  client = new Redis(server.url);
});

after(async () => {
  client.disconnect();
  await timersEnd();
  await Promise.all(servers.map((each) => each.stop()));
});

/** The inbox of the other process. */
const INBOX = "f39c4d5db88d1635*";

/** Calls `fn` with the messages that arrive in the inbox of the other process. */
async function withInbox(fn: (messages: string[]) => Promise<void>) {
  const subscriber = new Redis(server.url);
  const messages: string[] = [];
  subscriber.on("message", (_, message) => messages.push(message));
  try {
    await subscriber.subscribe(`lock:inbox:${INBOX}`);
    await fn(messages);
  } finally {
    subscriber.disconnect();
  }
}

/** Sends `message` to the process of `owner`, and returns the number of receivers. */
function notify(owner: string, message: string): Promise<unknown> {
  const [, inbox] = /@([0-9a-f]+\*?)/.exec(owner)!;
  return server.command("PUBLISH", `lock:inbox:${inbox}`, message);
}

/** Waits until `key` has `count` waiters, all of which can be notified. */
test("a stored lock excludes others, and can be inspected and resumed", async () => {
  const owner = "5752d993abb0e548f2112c3762a76749@#:worker 7";
  const token = 1797782741991813;
  await server.command("SET", "report:7", owner, "PX", 20_000);
  await server.command("SET", "{report:7}:fence", token, "PX", 86_400_000);
  const attempt = { throwOnFail: false } as const;
  assertEquals(await acquireLock(client, "report:7", attempt), null);
  const seen = await inspectLock(client, "report:7");
  assertEquals([seen.held, seen.label], [true, "worker 7"]);
  assertEquals(seen.fencingToken, token);
  // This owner doesn't contain the length of the lease.
  assertEquals([seen.leaseMs, seen.autoExtend], [undefined, undefined]);
  // A field that this version doesn't know is ignored.
  const json = `{"key":"report:7","owner":"${owner}","ttl":20,` +
    `"autoExtend":false,"fencingToken":${token},"isShort":true}`;
  const lock = await DistributedLock.resume(client, json);
  assertEquals(lock.fencingToken, token);
  assert(await lock.release());
  const next = await acquireLock(client, "report:7", { fencing: true });
  assert(next.fencingToken! > token);
  await next.release();
});

test("several stored locks under one owner can be resumed", async () => {
  const owner = "b727bcfab105886354573f679e137991@";
  for (const key of ["order:1", "order:2"]) {
    await server.command("SET", key, owner, "PX", 20_000);
  }
  const fields = `"owner":"${owner}","ttl":20,"autoExtend":false`;
  const json =
    `{"key":"order:1",${fields},"others":[{"key":"order:2",${fields}}]}`;
  const lock = await DistributedLock.resume(client, json);
  assert(await lock.release());
  assertEquals(await server.command("EXISTS", "order:1", "order:2"), 0);
});

for (
  const [what, options, fencing, tail] of [
    ["", {}, 0, ""],
    [
      " with fencing tokens and labels",
      { fencing: true, label: "a b" },
      1,
      "#:a b",
    ],
  ] satisfies [string, LockOptions, number, string][]
) {
  test(
    `both versions serve each other's waiters in order of arrival${what}`,
    () =>
      withInbox(async (messages) => {
        const key = `mixed${tail}`;
        const queue = `{${key}}:line`;
        const other = `5752d993abb0e548f211ea5e00004e20@${INBOX}${tail}`;
        const first = await acquireLock(client, key, options);
        const member = `20000 ${fencing} ${other}`;
        await server.command("ZADD", queue, Date.now() * 1_000, member);
        const waiting = acquireLock(client, key, { ...PATIENT, ...options });
        await untilNotifiable(server, key, 2);

        // This version grants the lock to the other one. A slow machine makes that a short lease.
        assert(await first.release());
        await until("the waiter is notified", () => messages.length > 0);
        const [, token, granted] = /^turn 2000+ \d{10} \d{1,6} (-|\d{16}) (.+)$/
          .exec(messages[0])!;
        assertEquals(
          [granted, await server.command("GET", key)],
          [other, other],
        );
        assertEquals(
          await server.command("GET", `{${key}}:fence`) ?? "-",
          token,
        );
        assertEquals(token !== "-", fencing === 1);

        // The other version grants the lock for two seconds, and the waiter extends it to its ttl.
        const [next] = await server.command("ZPOPMIN", queue) as string[];
        const form = `^20000 ${fencing} [0-9a-f]{32}@[0-9a-f]{16}\\*${tail}$`;
        assertMatch(next, new RegExp(form));
        const owner = next.slice("20000 0 ".length);
        const nextToken = fencing === 1 ? Number(token) + 1 : undefined;
        if (nextToken) await server.command("SET", `{${key}}:fence`, nextToken);
        await server.command("SET", key, owner, "PX", 2_000);
        const time = (await server.command("TIME") as string[]).join(" ");
        await notify(owner, `turn 2000 ${time} ${nextToken ?? "-"} ${owner}`);
        const lock = await waiting;
        assert(lock.remainingMs > 10_000, `${lock.remainingMs} ms`);
        assertEquals(lock.fencingToken, nextToken);
        assert(await lock.release());
        assertEquals(await server.command("EXISTS", key, queue), 0);
      }),
    { allowTimers: SUBSCRIBED },
  );
}

test(
  "either version notifies a holder of a forced release",
  () =>
    withInbox(async (messages) => {
      const owner = `3eb728f91df528dbdee90453b3453708@${INBOX}`;
      await server.command("SET", "forced", owner, "PX", 20_000);
      const waiting = acquireLock(client, "forced", PATIENT);
      await untilNotifiable(server, "forced", 1);
      assert(await forceRelease(client, "forced"));
      const lock = await waiting;
      await until("the holder is notified", () => messages.length > 0);
      assertEquals(messages, [`end ${owner}`]);
      // Now the other version notifies this one.
      const owned = String(await server.command("GET", "forced"));
      const lost = new Promise<void>((resolve) =>
        lock.signal.addEventListener("abort", () => resolve())
      );
      await notify(owned, `end ${owned}`);
      await lost;
      assertEquals(lock.signal.reason.reason, "deleted");
      await server.command("DEL", "forced");
    }),
  { allowTimers: SUBSCRIBED },
);

test("unknown messages do no harm", async () => {
  await server.command("SET", "reminded", "somebody", "PX", 20_000);
  const waiting = acquireLock(client, "reminded", PATIENT);
  await untilNotifiable(server, "reminded", 1);
  const [member] = await server.command(
    ...["ZRANGE", "{reminded}:line", 0, -1],
  ) as string[];
  const owner = member.split(" ")[2];
  for (const message of ["test", `look ${owner}`, "later news"]) {
    assertEquals(await notify(owner, message), 1);
  }
  await server.command("DEL", "reminded");
  assert(await (await waiting).release());
}, { allowTimers: SUBSCRIBED });

test("a lock's queue has the key of wire format 1", async () => {
  // The key of the queue, for each client prefix and each lock key.
  const names = {
    "": {
      "report": "{report}:line",
      "{user}:1": "{user}:{user}:1:line",
      "odd}key": "{nkd}:odd}key:line",
      "{}x": "{b2x}:{}x:line",
      "{a}": "{a}:{a}:line",
      "a{b}c}d": "{b}:a{b}c}d:line",
    },
    "app:": {
      "report": "app:{report}:line",
      "odd}key": "app:{nkd}:odd}key:line",
    },
    "{app}:": {
      "report": "{app}:{report}:line",
      "{user}:1": "{app}:{user}:{user}:1:line",
    },
  };
  for (const [keyPrefix, queues] of Object.entries(names)) {
    const on = new Redis(server.url, { keyPrefix });
    for (const [key, queue] of Object.entries(queues)) {
      const lock = await acquireLock(on, key);
      const waiting = acquireLock(on, key, PATIENT);
      await until(queue, async () => await server.command("EXISTS", queue));
      await lock.release();
      await (await waiting).release();
    }
    on.disconnect();
  }
}, { allowTimers: SUBSCRIBED });

test(
  "stored fencing tokens and debounced calls are honored",
  async () => {
    await server.command("SET", "{resource}:seen", "7");
    const write = (token: number) => fencedSet(client, "resource", "v", token);
    assertEquals([await write(6), await write(8)], [false, true]);
    // Older versions parse this with Lua's tonumber(), so a read shuts out their writes too.
    assertEquals(await fencedGet(client, "resource", 9), "v");
    assertEquals(await server.command("GET", "{resource}:seen"), "+9");

    // Record a call as another process would.
    const now = (Date.now() - 10) * 1_000;
    const call = { due: now + 100_000, last: now, at: now, wait: 50_000 };
    const burst = "{search}:burst";
    await server.command("HSET", burst, ...Object.entries(call).flat());
    let runs = 0;
    const callback = () => void runs++;
    const options = { id: "search", redis: client, wait: 50, callback };
    await new Debounce(options).call();
    const fields = ["due", "last", "at", "wait", "call", "ran", "by", "ranAt"];
    assertEquals(await server.command("HKEYS", burst), fields);
    const [last, ran] = await server.command(
      ...["HMGET", burst, "last", "ran"],
    ) as string[];
    assertEquals([runs, ran], [1, last]);
    assert(Number(last) > now);
  },
  { allowTimers: SUBSCRIBED },
);

test(
  "on a quorum, either version reserves the lock for the waiter that has the turn",
  async () => {
    const clients = servers.map(({ url }) => new Redis(url));
    const on = redlock(clients);
    const [key, watch] = ["quorum", "{quorum}:watch"];
    const onEach = (...args: [string, ...(string | number)[]]) =>
      Promise.all(servers.map(({ command }) => command(...args)));
    await onEach("SET", key, "d6c2300920786cb1822e34acc1883565@", "PX", 20_000);
    const waiting = acquireLock(on, key, PATIENT);
    await until(
      "the waiter polls every server",
      async () => (await onEach("ZSCORE", watch, "* turn")).every(Boolean),
    );
    await onEach("SET", key, "next * turn", "PX", 600_000);
    assert(await (await waiting).release());

    const lock = await acquireLock(on, "polled", { ttl: 60 });
    await until(
      "every server has granted the lock",
      async () => (await onEach("EXISTS", "polled")).every(Boolean),
    );
    await onEach("ZADD", "{polled}:watch", Date.now() * 1_000, "* turn");
    let isReserved = false;
    const monitor = await clients[0].monitor();
    // The reservation lasts only 200 ms, so it may have expired before we could read it.
    monitor.on("monitor", (_, [name, , value]: string[]) => {
      isReserved ||= name === "SET" && value === "next * turn";
    });
    assert(await lock.release());
    await until("the lock is reserved", () => isReserved);
    for (const each of [monitor, ...clients]) each.disconnect();
  },
  { allowTimers: SUBSCRIBED },
);
