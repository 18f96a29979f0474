/**
 * Version 0.1 shares servers with later versions during a rolling upgrade. These tests replay its
 * recorded data and commands against the current version.
 */
import {
  assert,
  assertEquals,
  assertMatch,
  assertStringIncludes,
} from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  DistributedLock,
  fencedSet,
  forceRelease,
  inspectLock,
  type LockOptions,
  redlock,
} from "@dreamer/utils/lock";
import { Debounce } from "@dreamer/utils/lock/upstash";
import { areInLine } from "../support/redis/line.ts";
import { type RedisServer, startRedis } from "../support/redis/server.ts";
import { after, before, test, timersEnd } from "../support/test.ts";
import { until } from "../support/time/until.ts";
import {
  ENQUEUE,
  RELEASE,
  RELEASE_MEMBER,
} from "../support/redis/wire_format_1.ts";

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

/** Sends the same commands as a process of version 0.1. */
class Former {
  /** The ID of its inbox, and the messages that have arrived there. */
  readonly inbox = "f39c4d5db88d1635";
  readonly messages: string[] = [];
  readonly #at: RedisServer;
  readonly #subscriber: Redis;

  constructor(at = server) {
    this.#at = at;
    this.#subscriber = new Redis(at.url);
    this.#subscriber.on("message", (_, message) => this.messages.push(message));
  }

  subscribe(): Promise<unknown> {
    return this.#subscriber.subscribe(`lock:inbox:${this.inbox}`);
  }

  /** Requests the lock, and returns the fields of the reply. */
  async enqueue(key: string, member: string): Promise<string[]> {
    const keys = [key, `{${key}}:line`, `{${key}}:fence`];
    const args = [...keys, "", "", member, ""];
    const [reply] = await this.#at.command(
      "EVAL",
      ENQUEUE,
      3,
      ...args,
    ) as string[];
    return reply.split(" ");
  }

  /** Releases the lock to the next waiter, and returns the fields of the reply. */
  async release(key: string, owner: string): Promise<string[]> {
    const keys = [key, `{${key}}:line`, `{${key}}:fence`];
    const args = [...keys, owner, this.inbox, "", ""];
    return String(await this.#at.command("EVAL", RELEASE, 3, ...args))
      .split(" ");
  }

  end(): void {
    this.#subscriber.disconnect();
  }
}

async function withFormer(fn: (it: Former) => Promise<void>): Promise<void> {
  const it = new Former();
  try {
    await it.subscribe();
    await fn(it);
  } finally {
    it.end();
  }
}

/** Waits until `key` has `count` waiters, all of which can be notified. */
const queued = (key: string, count: number) =>
  until(
    `the queue of ${key} has ${count} waiter(s)`,
    async () =>
      areInLine(await server.command("ZRANGE", `{${key}}:line`, 0, -1), count),
  );

test("a lock of version 0.1 excludes others, and can be inspected and resumed", async () => {
  const owner = "5752d993abb0e548f2112c3762a76749@#:worker 7";
  const token = 1797782741991813;
  await server.command("SET", "report:7", owner, "PX", 20_000);
  await server.command("SET", "{report:7}:fence", token, "PX", 86_400_000);
  const attempt = { throwOnFail: false } as const;
  assertEquals(await acquireLock(client, "report:7", attempt), null);
  const seen = await inspectLock(client, "report:7");
  assertEquals([seen.held, seen.label], [true, "worker 7"]);
  assertEquals(seen.fencingToken, token);
  // In version 0.1, an owner doesn't contain the length of the lease.
  assertEquals([seen.leaseMs, seen.autoExtend], [undefined, undefined]);
  // This is what toJSON() returned in version 0.1 for a lock that still had its short lease.
  const json = `{"key":"report:7","owner":"${owner}","ttl":20,` +
    `"autoExtend":false,"fencingToken":${token},"isShort":true}`;
  const lock = await DistributedLock.resume(client, json);
  assertEquals(lock.fencingToken, token);
  assert(await lock.release());
  const next = await acquireLock(client, "report:7", { fencing: true });
  assert(next.fencingToken! > token);
  await next.release();
});

test("several locks of version 0.1 under one owner can be resumed", async () => {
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
  const [what, options, tokens, tail] of [
    ["", {}, 0, ""],
    [
      " with fencing tokens and labels",
      { fencing: true, label: "a b" },
      16,
      "#:a b",
    ],
  ] satisfies [string, LockOptions, number, string][]
) {
  test(
    `both versions serve each other's waiters in order of arrival${what}`,
    () =>
      withFormer(async (former) => {
        const key = `mixed${tail}`;
        const owners = [1, 2].map((nth) =>
          `${String(nth).repeat(32)}@${former.inbox}${tail}`
        );
        const first = await acquireLock(client, key, options);
        const reply = await former.enqueue(
          key,
          `20000 ${tokens} ${owners[0]}`,
        );
        // The lock is taken, its holder will notify the waiter, and the waiter is first.
        assertEquals([reply[0], reply[5], reply[6]], ["0", "1", "0"]);
        const waiting = acquireLock(client, key, { ...PATIENT, ...options });
        await queued(key, 2);
        const last = await former.enqueue(key, `20000 ${tokens} ${owners[1]}`);
        assertEquals([last[0], last[5]], ["0", "3"]);

        // The current version grants the lock to version 0.1.
        assert(await first.release());
        await until("the waiter is notified", () => former.messages.length > 0);
        const [message] = former.messages.splice(0);
        const token = tokens === 0 ? "-" : "(\\d{16})";
        const pattern = `^turn 20000 \\d{10} \\d{1,6} ${token} ${owners[0]}$`;
        assertMatch(message, new RegExp(pattern));
        assertEquals(await server.command("GET", key), owners[0]);
        const again = await former.enqueue(key, `20000 ${tokens} ${owners[0]}`);
        assertEquals([again[0], again[4]], ["1", message.split(" ")[4]]);

        // Version 0.1 grants the lock for two seconds, and the waiter extends it to its full ttl.
        const released = await former.release(key, owners[0]);
        assertEquals(released[0], "1");
        const lock = await waiting;
        assert(lock.remainingMs > 10_000, `${lock.remainingMs} ms`);
        assertStringIncludes(lock.owner, tail);
        if (tokens > 0) {
          // Version 0.1 drew 16 tokens, one for each waiter that its grant could serve.
          assert(lock.fencingToken! >= Number(again[4]) + tokens);
        }
        assert(await lock.release());
        await until("the last waiter is notified", () =>
          former.messages.length > 0);
        assertStringIncludes(former.messages[0], owners[1]);
        assertEquals((await former.release(key, owners[1]))[0], "1");
        assertEquals(await server.command("EXISTS", key, `{${key}}:line`), 0);
      }),
    { allowTimers: SUBSCRIBED },
  );
}

test(
  "either version notifies a holder of a forced release",
  () =>
    withFormer(async (former) => {
      const owner = `3eb728f91df528dbdee90453b3453708@${former.inbox}`;
      await server.command("SET", "forced", owner, "PX", 20_000);
      const waiting = acquireLock(client, "forced", PATIENT);
      await queued("forced", 1);
      assert(await forceRelease(client, "forced"));
      const lock = await waiting;
      await until("version 0.1 is notified", () => former.messages.length > 0);
      assertEquals(former.messages, [`end ${owner}`]);
      // Now version 0.1 notifies the current version.
      const [, inbox] = lock.owner.split("@");
      const lost = new Promise<void>((resolve) =>
        lock.signal.addEventListener("abort", () => resolve())
      );
      await server.command(
        "PUBLISH",
        `lock:inbox:${inbox}`,
        `end ${lock.owner}`,
      );
      await lost;
      assertEquals(lock.signal.reason.reason, "deleted");
      await server.command("DEL", "forced");
    }),
  { allowTimers: SUBSCRIBED },
);

test("obsolete notifications of version 0.1 do no harm", async () => {
  await server.command("SET", "reminded", "somebody", "PX", 20_000);
  const waiting = acquireLock(client, "reminded", PATIENT);
  await queued("reminded", 1);
  const [member] = await server.command(
    ...["ZRANGE", "{reminded}:line", 0, -1],
  ) as string[];
  const owner = member.split(" ")[2];
  const channel = `lock:inbox:${owner.split("@")[1]}`;
  for (const word of ["test", "free 0", `look ${owner}`, "later news"]) {
    assertEquals(await server.command("PUBLISH", channel, word), 1);
  }
  await server.command("DEL", "reminded");
  assert(await (await waiting).release());
}, { allowTimers: SUBSCRIBED });

test("a lock's queue has the same key as in version 0.1", async () => {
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
  "fencing tokens and debounced calls of version 0.1 are honored",
  async () => {
    await server.command("SET", "{resource}:seen", "7");
    const write = (token: number) => fencedSet(client, "resource", "v", token);
    assertEquals([await write(6), await write(8)], [false, true]);

    // Record a call as another process of version 0.1 would.
    const now = (Date.now() - 10) * 1_000;
    const call = { due: now + 100_000, last: now, at: now, wait: 50_000 };
    const burst = "{search}:burst";
    await server.command("HSET", burst, ...Object.entries(call).flat());
    let runs = 0;
    const callback = () => void runs++;
    const options = { id: "search", redis: client, wait: 50, callback };
    await new Debounce(options).call();
    // `call` was added after version 0.1, which ignores it.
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
  "on a quorum, the waiters of both versions are served",
  async () => {
    const clients = servers.map(({ url }) => new Redis(url));
    const on = redlock(clients);
    const key = "quorum";
    const [before, watching] = ["d6c2300920786cb1822e34acc1883565@", "next"];
    const release = (at: RedisServer, owner: string) => {
      const keys = [key, `{${key}}:line`, `{${key}}:watch`];
      return at.command("EVAL", RELEASE_MEMBER, 3, ...keys, owner);
    };
    const formers = servers.map((each) => new Former(each));
    await Promise.all(formers.map((former) => former.subscribe()));
    for (const { command } of servers) {
      await command("SET", key, before, "PX", 20_000);
    }
    const waiting = acquireLock(on, key, PATIENT);
    for (const { command } of servers) {
      const watch = `{${key}}:watch`;
      await until(
        "the waiter watches the lock",
        async () => await command("ZCARD", watch) === 1,
      );
      // Add a watcher of version 0.1 behind it.
      const ticket = (Date.now() + 1_000) * 1_000;
      await command("ZADD", watch, ticket, `${formers[0].inbox} 0`);
    }
    for (const each of servers) {
      assertEquals(await release(each, before), 1);
    }
    const lock = await waiting;
    assert(await lock.release());
    for (const [i, { messages }] of formers.entries()) {
      await until("version 0.1 is notified", () => messages.length > 0);
      assertEquals(messages, ["free 0"]);
      const reserved = `${watching} ${formers[0].inbox} 0`;
      const owner = await servers[i].command("GET", key);
      // The reservation lasts only 200 ms, so it may have expired.
      assert(owner === reserved || owner === null, String(owner));
    }
    for (const former of formers) former.end();
    for (const each of clients) each.disconnect();
  },
  { allowTimers: SUBSCRIBED },
);
