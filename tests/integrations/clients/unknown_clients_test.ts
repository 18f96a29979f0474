/**
 * Clients that the library does not recognise: command functions, and objects
 * with set, get, del and eval. A probe tells such an object from a test double,
 * and a failed probe must not make locks unsafe.
 */
import { assert, assertEquals, assertRejects, assertThrows } from "@std/assert";
import { Redis as UpstashRedis } from "@upstash/redis";
import { Batch, ClusterBatch } from "@valkey/valkey-glide";
import { Redis } from "ioredis";
import { AsyncLocalStorage } from "node:async_hooks";
import { createClient } from "redis";

import {
  acquireLock,
  type CommandFunction,
  DistributedLock,
  LockBackendError,
  type LockTarget,
  redis,
  redlock,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres } from "@dreamer/utils/lock/postgres";
import { freePort } from "../../support/network/ports.ts";
import { startRedis } from "../../support/redis/server.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const server = useRedis();

type Words = (string | number)[];

function fourMethods(send: (words: Words) => Promise<unknown>) {
  const method = (name: string) => (...args: Words) => send([name, ...args]);
  const [set, get, del, run] = ["SET", "GET", "DEL", "EVAL"].map(method);
  return { set, get, del, eval: run };
}

const isProbe = ([, lua]: Words) => lua === "return {KEYS[1], ARGV[1]}";

test("a four-method client needs permissions only for the keys of its lock", async () => {
  await using server = await startRedis();
  await server.command(
    "ACL",
    "SETUSER",
    "default",
    "resetkeys",
    "~lock:k",
    "~{lock:k}:*",
  );
  for (const options of [{}, { permits: 2 }, { waitMs: 20_000 }]) {
    const on = fourMethods((words) => server.command(...words));
    assert(await (await acquireLock(on, "lock:k", options)).release());
  }
});

const failures = {
  fails: () => Promise.reject(new Error("Anything")),
  "gets no reply": () => new Promise(() => {}),
};
for (const [what, fail] of Object.entries(failures)) {
  test(`a delayed duplicate does not shorten a lease if the first probe ${what}`, async () => {
    const sent: Words[] = [];
    let probes = 0;
    const on = fourMethods((words) => {
      sent.push(words);
      return isProbe(words) && probes++ === 0
        ? fail()
        : server.command(...words);
    });
    await using lock = await acquireLock(on, what, { ttl: 600 });
    sent.length = 0;
    await lock.extend(30);
    const copies = sent.splice(0);
    await lock.extend(900);
    for (const words of copies) await server.command(...words);
    assert(Number(await server.command("PTTL", what)) > 600_000);
  });
}

test("extend() does not shorten a lease while every probe times out", async () => {
  const on = fourMethods((words) =>
    isProbe(words)
      ? Promise.reject(new Error("Command timed out"))
      : server.command(...words)
  );
  await using lock = await acquireLock(on, "unknown", { ttl: 600 });
  await assertRejects(() => lock.extend(30), LockBackendError);
  assert(Number(await server.command("PTTL", "unknown")) > 30_000);
});

test("a waiter that retries sends no clean-up that could release its later grant", async () => {
  await server.command("SET", "polled", "theirs");
  let attempts = 0;
  const late: Words[] = [];
  const on = fourMethods(async (words) => {
    if (isProbe(words)) throw new Error("Command timed out");
    if (words[1] === "polled" && words[0] === "SET" && ++attempts === 2) {
      await server.command("DEL", "polled");
      throw new Error("Command timed out");
    }
    if (words[0] === "EVAL" && attempts === 2) late.push(words);
    return await server.command(...words);
  });
  const lock = await acquireLock(on, "polled", { ttl: 600, waitMs: 60_000 });
  for (const words of late) await server.command(...words);
  assertEquals(await server.command("GET", "polled"), lock.owner);
});

test("a waiter joins and leaves the queue although the first probe failed", async () => {
  await server.command("SET", "queued", "theirs");
  let probes = 0;
  const on = fourMethods((words) =>
    isProbe(words) && probes++ === 0
      ? failures.fails()
      : server.command(...words)
  );
  const abort = new AbortController();
  acquireLock(on, "queued", { waitMs: 60_000, signal: abort.signal }).catch(
    () => {},
  );
  const waiting = () => server.command("ZCARD", "{queued}:line");
  await until("the waiter is queued", waiting).finally(() => abort.abort());
  await server.command("PERSIST", "{queued}:line");
  await until("the waiter has left the queue", async () => !await waiting());
  // The server removes the waiter before the library has finished its clean-ups.
  await timersEnd();
});

test("the probe deletes no lock on a test double that treats every script as a release", async () => {
  await server.command("SET", "kept", "theirs");
  const on = fourMethods((words) =>
    server.command(...words[0] === "EVAL" ? ["DEL", words[3]] : words)
  );
  await assertRejects(
    () => acquireLock(on, "kept", { permits: 2 }),
    LockBackendError,
    "need Lua scripts",
  );
  assertEquals(await server.command("GET", "kept"), "theirs");
});

test("a custom owner keeps its lock on a test double that treats every script as a release", async () => {
  const on = fourMethods((words) =>
    server.command(...words[0] === "EVAL" ? ["DEL", words[3]] : words)
  );
  assert(await new DistributedLock(on, "custom", "ann", 10).acquire());
  assertEquals(await server.command("GET", "custom"), "ann");
});

test("a custom owner keeps its lock on a quorum of such test doubles", async () => {
  const on = redlock(
    [1, 2, 3].map((nth) =>
      fourMethods(([name, ...args]) =>
        name === "EVAL"
          ? server.command("DEL", `${nth}:${args[2]}`)
          : server.command(name, `${nth}:${args[0]}`, ...args.slice(1))
      )
    ),
  );
  assert(await new DistributedLock(on, "custom", "ann", 10).acquire());
  assertEquals(await server.command("GET", "1:custom"), "ann");
});

test("without permission for the queue, a four-method client polls and can shorten a lease", async () => {
  await using server = await startRedis();
  await server.command("ACL", "SETUSER", "default", "resetkeys", "~lock:*");
  await server.command("SET", "lock:k", "theirs");
  const on = fourMethods(async (words) => {
    const reply = await server.command(...words);
    if (reply === "theirs") await server.command("DEL", "lock:k");
    return reply;
  });
  await using lock = await acquireLock(on, "lock:k", {
    ttl: 600,
    waitMs: 20_000,
  });
  await lock.extend(30);
  assert(Number(await server.command("PTTL", "lock:k")) < 31_000);
});

test("a key in a test double's error message is not mistaken for the cause", async () => {
  const on = fourMethods((words) =>
    isProbe(words)
      ? Promise.reject(new Error(`Unknown script for ${words[3]}`))
      : server.command(...words)
  );
  await assertRejects(
    () => acquireLock(on, "fetch-prices", { permits: 2 }),
    LockBackendError,
    "need Lua scripts",
  );
});

test("a four-method client stores the queue when it is the first server of a quorum", async () => {
  const first = fourMethods((words) => server.command(...words));
  const on = redlock([first, memory(), memory()], { serverTimeoutMs: 9_000 });
  const lock = await acquireLock(on, "voted", { waitMs: 20_000 });
  const turns = await server.command("EXISTS", "voted:turn");
  await until("the server has voted", () => server.command("EXISTS", "voted"));
  await lock.release();
  assertEquals(turns, 1);
});

test("a quorum does not repeat a failed probe at every call", async () => {
  let probes = 0;
  const first = fourMethods((words) => {
    if (!isProbe(words)) return server.command(...words);
    probes++;
    return Promise.reject(new Error("Command timed out"));
  });
  const on = redlock([first, memory(), memory()], { serverTimeoutMs: 9_000 });
  for (const key of ["probed:1", "probed:2"]) {
    await using _ = await acquireLock(on, key, { waitMs: 20_000 });
    await until("the server has voted", () => server.command("EXISTS", key));
  }
  assertEquals(probes, 1);
});

/** Both wrappers hide whether the client behind them resends commands. */
const wrappers = {
  "a function": (send: (words: Words) => Promise<unknown>) => send,
  "four methods": fourMethods,
};

for (const [name, wrap] of Object.entries(wrappers)) {
  test(`${name}: a custom owner keeps its lock if an attempt gets READONLY`, async () => {
    await using server = await startRedis();
    const on = redis(wrap((words) => server.command(...words)));
    const chosen = () => new DistributedLock(on, "kept", "me", 600);
    await chosen().acquire();
    await server.command("REPLICAOF", server.host, await freePort());
    await assertRejects(() => chosen().acquire(), LockBackendError, "READONLY");
    await server.command("REPLICAOF", "NO", "ONE");
    await on.waitForDiscards!();
    assertEquals(await server.command("GET", "kept"), "me");
  });

  test(
    `${name}: calls during an outage don't each send a clean-up`,
    async () => {
      await using server = await startRedis();
      let sent = 0;
      const open = () =>
        wrap((words) => {
          if (words.includes("later")) sent++;
          return server.command(...words);
        });
      const on = open();
      await withLock(on, "first", () => {});
      await server.command("REPLICAOF", server.host, await freePort());
      await assertRejects(() => acquireLock(on, "k"), LockBackendError);
      for (const each of [on, open()]) {
        sent = 0;
        await assertRejects(() => acquireLock(each, "later"), LockBackendError);
        assert(sent <= 1, `${sent} commands`);
      }
      await server.command("REPLICAOF", "NO", "ONE");
      await releaseAll(on);
    },
  );
}

test("a command function that throws or returns nonsense causes a LockBackendError", async () => {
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

test("pipelines, batches and client classes are refused as targets", () => {
  // This client never sends a request.
  const upstash = new UpstashRedis({
    url: `http://${server.host}:${server.port}`,
    token: "unused",
  });
  const stranger: unknown[] = [
    upstash.pipeline(),
    upstash.multi(),
    new Batch(false),
    new ClusterBatch(true),
    UpstashRedis,
    Redis,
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
    assert(/memory\(\).*set, get, del and eval/.test(error.message));
  }
});

test(
  "requests can share a command function on a platform that cancels the timers of a finished request",
  async () => {
    const { setTimeout: start, clearTimeout: end } = globalThis;
    const request = new AsyncLocalStorage<Parameters<typeof end>[0][]>();
    const sleep = (ms: number) => new Promise((done) => start(done, ms));
    const handle = async (work: () => Promise<unknown>) => {
      const timers: Parameters<typeof end>[0][] = [];
      try {
        return await request.run(timers, work);
      } finally {
        timers.forEach((timer) => end(timer));
      }
    };
    const server = await startRedis();
    const client = new Redis(server.url);
    // A command function can't subscribe, just like an HTTP client.
    const on: CommandFunction = ([name, ...words]) =>
      client.call(name, ...words);
    globalThis.setTimeout = ((callback: () => void, ms?: number) => {
      const timer = start(callback, ms);
      request.getStore()?.push(timer);
      return timer;
    }) as typeof setTimeout;
    try {
      const held = (key: string, ms: number, ttl: number) =>
        handle(() =>
          withLock(on, key, () => sleep(ms), { ttl, waitMs: 20_000 })
            .then(() => "done")
        );
      const short = held("ended:short", 100, 10);
      const long = held("ended:long", 10_500, 10);
      const waiting = Array.from(
        { length: 4 },
        () => held("ended:one", 20, 20),
      );
      assertEquals(await short, "done");
      assertEquals(await Promise.all(waiting), Array(4).fill("done"));
      assertEquals(await long, "done", "the lock is renewed");
    } finally {
      globalThis.setTimeout = start;
      client.disconnect();
      await server.stop();
    }
  },
);

test("a client behind a proxy that forwards its members can wait for a lock", async () => {
  const ioredis = new Redis(server.url);
  const nodeRedis = await createClient({ url: server.url }).connect();
  try {
    for (const client of [ioredis, nodeRedis]) {
      const get = (_: object, name: string) => Reflect.get(client, name);
      const lazy = new Proxy({}, { get }) as LockTarget;
      const holder = await acquireLock(client, "lazy");
      const waiting = withLock(lazy, "lazy", () => "ran", { waitMs: 30_000 });
      await until("it waits", () => server.command("EXISTS", "{lazy}:line"));
      await holder.release();
      assertEquals(await waiting, "ran");
    }
  } finally {
    ioredis.disconnect();
    nodeRedis.destroy();
  }
});

test("a proxy that returns a function for every name is refused as such", async () => {
  for (const target of [{}, () => {}]) {
    const lazy = new Proxy(target, { get: () => async () => {} }) as never;
    const message = "pass the client itself, got a proxy";
    await assertRejects(() => acquireLock(lazy, "k"), TypeError, message);
    assertThrows(() => redis(lazy), TypeError, message);
    assertThrows(() => postgres(lazy), TypeError, message);
  }
});
