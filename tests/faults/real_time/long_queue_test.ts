/**
 * What a long or busy queue on Redis costs, in which order it is served, and what it leaves
 * behind.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  LockBackendError,
  LockLostError,
  type LockOptions,
  type LockTarget,
  withLock,
} from "@dreamer/utils/lock";
import { RELEASE_TO_NEXT } from "../../../src/backends/redis/lua/queue_scripts.ts";
import { resolveBackend } from "../../../src/api/connect.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import {
  allClients,
  type ClientKind,
  runtimeClients,
} from "../../support/redis/clients.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { spawnScript } from "../../support/processes/process.ts";
import { type RedisServer, startRedis } from "../../support/redis/server.ts";
import { stall } from "../../support/time/stall.ts";
import {
  after,
  isFull,
  test,
  timersEnd,
  timersLeft,
} from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { withClock } from "../../support/time/with_clock.ts";

const WAITER = new URL("../../support/programs/waiter.ts", import.meta.url);
const PATIENT: LockOptions = { ttl: 30, waitMs: 25_000 };
const STAYS_SUBSCRIBED = "a subscription outlives its last waiter by a second";

/** The client for tests that don't depend on the kind of client. */
const [ioredis] = allClients;
const kinds = runtimeClients.filter(({ name }) =>
  ["ioredis", "redis", "bun"].includes(name)
);

after(timersEnd);

/** Registers a test that runs `fn` concurrently for each client, each on its own server. */
function testEachClient(
  sentence: string,
  fn: (on: LockTarget, own: RedisServer, kind: ClientKind) => Promise<void>,
): void {
  test(sentence, async () => {
    const ended = await Promise.allSettled(kinds.map(async (kind) => {
      await using own = await startRedis();
      await using it = await kind.open(own.url);
      try {
        await fn(it.client, own, kind);
        await until(
          "only fencing counters and the index of queues are left",
          async () =>
            (await own.command("KEYS", "*") as string[])
              .every((key) => /:fence$|^lock:inbox:queues$/.test(key)),
        );
      } catch (cause) {
        throw new Error(`With ${kind.name}: ${cause}`, { cause });
      }
    }));
    for (const end of ended) if (end.status === "rejected") throw end.reason;
  }, { allowTimers: STAYS_SUBSCRIBED });
}

function wait(on: LockTarget, key: string, options: LockOptions = {}) {
  const waiting = acquireLock(on, key, {
    ...PATIENT,
    ...options,
    throwOnFail: true,
  });
  // The test may fail before it awaits this promise.
  waiting.catch(() => {});
  return waiting;
}

/** Counts the server's connections. */
const connected = async (at: RedisServer) =>
  String(await at.command("CLIENT", "LIST")).match(/^id=/gm)?.length;

/** Counts the server's subscribed connections. */
async function listening(at: RedisServer): Promise<number> {
  const list = await at.command("CLIENT", "LIST", "TYPE", "pubsub");
  return String(list).split("\n").filter((line) => line !== "").length;
}

/** Counts the commands that clients have sent, without those that scripts call. */
async function commands(at: RedisServer): Promise<number> {
  const stats = String(await at.command("INFO", "commandstats"));
  let count = 0;
  for (const [, name, calls] of stats.matchAll(/cmdstat_(\S+):calls=(\d+)/g)) {
    // The statistics include the commands of scripts, so count only those that the library sends.
    if (/^(eval|evalsha|set|subscribe|unsubscribe|ping)$/.test(name)) {
      // Leave out SET, because scripts call it too.
      if (name !== "set") count += Number(calls);
    }
  }
  return count;
}

test("a busy queue does not set a timer for each grant", async () => {
  await using own = await startRedis();
  await using one = await ioredis.open(own.url);
  await using other = await ioredis.open(own.url);
  let handOvers = 0;
  let most = 0;
  const take = async ({ client }: typeof one) => {
    for (let i = 0; i < 300; i++) {
      const lock = await wait(client, "busy", { localTurns: 0 });
      handOvers++;
      most = Math.max(most, timersLeft());
      assert(await lock.release());
    }
  };
  // Each client has its own inbox, so they notify each other hundreds of times.
  await Promise.all([one, other, one, other].map(take));
  assertEquals(handOvers, 1_200);
  assert(most < 100, `${most} timers at a time`);
}, { allowTimers: STAYS_SUBSCRIBED });

testEachClient(
  "a waiter can close its client right after an abort",
  async (on, own, kind) => {
    const holder = await acquireLock(on, "left");
    await using other = await kind.open(own.url);
    const client = other.client as unknown as {
      quit?(): Promise<unknown>;
      send(command: string, args: string[]): Promise<unknown>;
    };
    const stop = new AbortController();
    const waiting = wait(other.client, "left", { signal: stop.signal });
    await untilNotifiable(own, "left", 1);
    stop.abort(new Error("enough"));
    // Bun's client has no quit(), so wait for the reply to a PING instead.
    await (client.quit?.() ?? client.send("PING", []));
    // Check immediately, because an abandoned queue would eventually expire anyway.
    assertEquals(await own.command("ZCARD", "{left}:line"), 0);
    await assertRejects(() => waiting, Error, "enough");
    await holder.release();
  },
);

test(
  "several waiters can close their client right after an abort, in a process that has never left a queue",
  async () => {
    await using own = await startRedis();
    const keys = ["a", "b", "c"];
    for (const key of keys) {
      await own.command("SET", key, "taken", "PX", 60_000);
    }
    RELEASE_TO_NEXT.sha = undefined;
    await using it = await ioredis.open(own.url);
    const stop = new AbortController();
    const waits = keys.map((key) =>
      wait(it.client, key, { signal: stop.signal })
    );
    for (const key of keys) await untilNotifiable(own, key);
    stop.abort(new Error("enough"));
    await (it.client as Redis).quit();
    assertEquals(await own.command("KEYS", "*:line"), []);
    for (const waiting of waits) {
      await assertRejects(() => waiting, Error, "enough");
    }
  },
  { allowTimers: STAYS_SUBSCRIBED },
);

testEachClient(
  "a caller without waitMs never overtakes the queue",
  async (on, own, kind) => {
    const key = "busy";
    await using other = await kind.open(own.url);
    await using newcomer = await kind.open(own.url);
    const first = await acquireLock(on, key, { ttl: 30 });
    // All waiters join the queue before the first is served. Each joins again before it releases
    // the lock, so the queue is never empty.
    let isOver = false;
    let rounds = 0;
    const all = [on, other.client, on, other.client].map((side, i) =>
      Array.from({ length: 4 }, async () => {
        for (
          let lock = await wait(side, key, { localTurns: i < 2 ? 0 : 4 });;
        ) {
          rounds++;
          if (isOver) return void await lock.release();
          const next = wait(side, key, { localTurns: i < 2 ? 0 : 4 });
          await lock.release();
          lock = await next;
        }
      })
    ).flat();
    await untilNotifiable(own, key, 10);
    let tried = 0;
    let slipped = 0;
    const trying = Promise.all(Array.from({ length: 4 }, async () => {
      while (tried < 4_000) {
        tried++;
        const lock = await acquireLock(newcomer.client, key, {
          throwOnFail: false,
        });
        if (lock === null) continue;
        slipped++;
        await lock.release();
      }
      isOver = true;
    }));
    await first.release();
    await trying;
    await Promise.all(all);
    assertEquals(slipped, 0);
    assert(rounds > 100, `only ${rounds} grants`);
  },
);

testEachClient(
  "waiters that arrive during a release keep their order",
  async (on, own) => {
    const key = "freed";
    const first = await acquireLock(on, key, { waitMs: 1_000 });
    // The waiters now have to resend their scripts, and the release happens in between.
    await own.command("SCRIPT", "FLUSH");
    const order: string[] = [];
    const all = ["a", "b", "c", "d"].map(async (label) => {
      const lock = await wait(on, key, { label, localTurns: 0 });
      order.push(label);
      await lock.release();
    });
    await first.release();
    await Promise.all(all);
    assertEquals(order, ["a", "b", "c", "d"]);
  },
);

const MANY = isFull ? 10_000 : 2_000;
/** node-redis 6 rejects the commands that a busy machine has not written within 5 s. */
const AT_ONCE = 1_000;

testEachClient(
  `${MANY} waiters share one subscription`,
  async (on, own) => {
    const hold = `for i = 0, ${MANY - 1} do
    redis.call("SET", "many:" .. i, ARGV[1], "PX", 600000)
  end`;
    // Use an owner in this library's format, because waiters poll more often behind other holders.
    await own.command("EVAL", hold, 0, `${"0".repeat(32)}@`);
    const all = [];
    while (all.length < MANY) {
      const keys = Array.from(
        { length: AT_ONCE },
        (_, i) => `many:${all.length + i}`,
      );
      // Wait without a limit, because a busy machine needs a long time for so many waiters.
      all.push(...keys.map((key) => wait(on, key, { waitMs: Infinity })));
      const lines = keys.map((key) => `{${key}}:line`);
      await until(
        `${all.length} waiters are queued`,
        async () => await own.command("EXISTS", ...lines) === AT_ONCE,
      );
    }
    await until(
      "there is one subscriber",
      async () => await listening(own) === 1,
    );
    // The pattern leaves out the channel on which the server itself announces a FLUSHALL.
    const channels = await own.command(
      "PUBSUB",
      "CHANNELS",
      "lock:*",
    ) as string[];
    assertEquals(channels.length, 1, `${channels}`);
    const freed = `for i = 0, ${
      MANY - 1
    } do redis.call("DEL", "many:" .. i) end`;
    await own.command("EVAL", freed, 0);
    const locks = await Promise.all(all);
    // An unresponsive subscription is replaced, and the new one may still be connecting.
    await until(
      "there is one subscriber again",
      async () => await listening(own) === 1,
    );
    while (locks.length > 0) {
      const some = locks.splice(0, AT_ONCE);
      const results = await Promise.all(some.map((lock) => lock.release()));
      assertEquals(results.filter((freed) => !freed).length, 0, "lost locks");
    }
    await until(
      "the subscription has ended",
      async () => await listening(own) === 0,
    );
  },
);

testEachClient(
  "the subscription ends with the last waiter, or with the client",
  async (_, own, kind) => {
    await using holding = await kind.open(own.url);
    const waiting = await kind.open(own.url);
    const holder = await acquireLock(holding.client, "idle");
    const next = wait(waiting.client, "idle");
    await untilNotifiable(own, "idle", 1);
    await until(
      "there is one subscriber",
      async () => await listening(own) === 1,
    );
    await holder.release();
    await (await next).release();
    await until(
      "the subscription has ended",
      async () => await listening(own) === 0,
    );
    const again = await acquireLock(holding.client, "idle");
    const last = wait(waiting.client, "idle").catch((error) => error);
    await untilNotifiable(own, "idle", 1);
    await until(
      "there is one subscriber",
      async () => await listening(own) === 1,
    );
    await waiting.close();
    await until(
      "the subscription has ended with its client",
      async () => await listening(own) === 0,
    );
    assertInstanceOf(await last, LockBackendError);
    await again.release();
  },
);

testEachClient(
  "a process with waiters exits once its client is closed",
  async (on, own, kind) => {
    await using script = spawnScript(WAITER, [kind.name, own.url]);
    const holder = await acquireLock(on, "closing");
    for (const localTurns of [0, 16]) {
      const options = { ...PATIENT, waitMs: 600_000, localTurns };
      script.send({
        do: "acquire",
        id: `${localTurns}`,
        key: "closing",
        options,
      });
    }
    await untilNotifiable(own, "closing", 2);
    script.send({ do: "close" });
    await script.next("closed");
    assertEquals(await script.exited, { code: 0, signal: null });
    assertEquals(script.stderr, "", "the process printed something");
    await holder.release();
  },
);

for (const how of ["without waiting", "from the queue"]) {
  testEachClient(
    `a hundred waiters send at most one command a second, behind a lock acquired ${how}`,
    async (on, own, kind) => {
      await using other = await kind.open(own.url);
      let holder = await acquireLock(other.client, "held", { ttl: 60 });
      if (how === "from the queue") {
        const next = wait(other.client, "held", { ttl: 60 });
        await untilNotifiable(own, "held", 1);
        await holder.release();
        holder = await next;
        // Extend the grant to its full lease now, so that the holder sends nothing later.
        await holder.extend();
      }
      // In real time, a delayed command of an earlier second could arrive while we count.
      const clock = new FakeClock();
      const steady = withClock(resolveBackend(on), clock);
      const passSeconds = async (seconds: number) => {
        for (let ms = 0; ms < seconds * 1_000; ms += 250) {
          await clock.advance(250);
          // This reply follows those of all commands that the waiters have sent.
          await (on as { get(key: string): Promise<unknown> }).get("held");
        }
      };
      const all = Array.from(
        { length: 100 },
        (_, i) =>
          wait(steady, "held", { localTurns: i % 2 ? 16 : 0 })
            .then((lock) => lock.release()),
      );
      // The 50 waiters with localTurns share one position.
      await untilNotifiable(own, "held", 51);
      // Skip the first heartbeat, because waiters may still be joining the queue until then.
      await passSeconds(1.5);
      const before = await commands(own);
      await passSeconds(4);
      const sent = await commands(own) - before;
      assert(sent >= 1, "the waiters have stopped polling");
      assert(sent <= 4, `${sent} commands in 4 s`);
      await holder.release();
      await Promise.all(all);
      await passSeconds(2); // The subscription closes.
    },
  );
}

testEachClient(
  "the cost of an acquisition does not depend on the length of the queue",
  async (on, own, kind) => {
    await using other = await kind.open(own.url);
    // A lock from the queue keeps the process subscribed, so that no waiter starts as a poller.
    const blocker = await acquireLock(other.client, "subscribed", { ttl: 60 });
    const subscribing = wait(on, "subscribed", { ttl: 600 });
    await untilNotifiable(own, "subscribed");
    await blocker.release();
    await using _ = await subscribing;
    // The first round isn't checked, because its waiters also have to load scripts.
    for (const count of [5, 1, 200]) {
      const key = `cost:${count}`;
      const holder = await acquireLock(other.client, key, { ttl: 60 });
      const before = await commands(own);
      const all = Array.from(
        { length: count },
        () => wait(on, key, { localTurns: 0 }).then((lock) => lock.release()),
      );
      await untilNotifiable(own, key, count);
      await holder.release();
      await Promise.all(all);
      // Subtract the holder's two commands, and allow four for heartbeats.
      const spent = await commands(own) - before - 2;
      if (count !== 5) {
        assert(spent <= 2 * count + 4, `${spent} commands for ${count}`);
      }
    }
  },
);

testEachClient(
  "with localTurns: 0, several processes are served in queue order",
  async (on, own, kind) => {
    const key = "strict";
    const scripts = Array.from(
      { length: 3 },
      () => spawnScript(WAITER, [kind.name, own.url]),
    );
    try {
      await Promise.all(scripts.map((script) => script.next("ready")));
      const holder = await acquireLock(on, key, { ttl: 60, fencing: true });
      const options = { ...PATIENT, localTurns: 0, fencing: true };
      for (const script of scripts) {
        script.send({ do: "pass", count: 25, key, options });
      }
      await untilNotifiable(own, key, 75);
      const line = await own.command("ZRANGE", `{${key}}:line`, 0, -1);
      const inOrder = (line as string[]).map((member) => member.split(" ")[2]);
      await holder.release();
      const passed: { owner: string; fencingToken: number }[] = [];
      for (const script of scripts) {
        const { locks } = await script.next("passed");
        passed.push(...locks as typeof passed);
      }
      // The fencing tokens show the order of the grants across all processes.
      passed.sort((a, b) => a.fencingToken - b.fencingToken);
      assertEquals(passed.map(({ owner }) => owner), inOrder);
    } finally {
      for (const script of scripts) {
        script.kill();
        await script.exited;
      }
    }
  },
);

testEachClient(
  "withLock() reports the loss without waiting for an unresponsive server",
  async (_, own, kind) => {
    await using it = await kind.open(own.url);
    let isLost = false;
    const clock = new FakeClock();
    const steady = withClock(resolveBackend(it.client), clock);
    const running = withLock(steady, "frozen", async (lock) => {
      const { signal } = lock;
      const lost = new Promise<void>((done) =>
        signal.addEventListener("abort", () => done(), { once: true })
      );
      own.freeze();
      await clock.advance(600);
      await lost;
      isLost = true;
      return "done";
    }, { ttl: 0.6 });
    const error = await assertRejects(() => running, LockLostError);
    assert(isLost);
    assertEquals(error.reason, "unreachable");
    // The server is still frozen, so withLock() can't have waited for it.
    own.thaw();
    await until(
      "no key is left",
      async () => await own.command("DBSIZE") === 0,
    );
  },
);

testEachClient(
  "a lock whose expiry was removed stays held",
  async (on, own) => {
    const lock = await acquireLock(on, "persistent", { ttl: 30 });
    assertEquals(await own.command("PERSIST", "persistent"), 1);
    const resumed = await DistributedLock.resume(
      on,
      JSON.stringify(lock.handOver()),
    );
    resumed.assertHeld();
    assert(resumed.remainingMs > 60_000);
    assertFalse(resumed.signal.aborted);
    const { held, remainingMs } = await inspectLock(on, "persistent");
    assertEquals([held, remainingMs], [true, undefined]);
    await resumed.extend();
    assert(
      resumed.remainingMs <= 30_000,
      "extend() did not restore the expiry",
    );
    assertEquals(await resumed.release(), true);
  },
);

testEachClient(
  "waiters that abort and then close their client leave the queue",
  async (on, own, kind) => {
    // Bun's client throws away what it has not sent when it is closed.
    if (kind.name === "bun") return;
    // The server has not yet loaded the script that withdraws a waiter.
    const lock = await acquireLock(on, "k");
    for (const count of [1, 2]) {
      const before = await connected(own);
      const it = await kind.open(own.url);
      const end = new AbortController();
      const waiting = Array.from(
        { length: count },
        (_, i) => wait(it.client, "k", { signal: end.signal, localTurns: i }),
      );
      await untilNotifiable(own, "k", count);
      end.abort();
      const ended = await Promise.allSettled(waiting);
      // Close the client gracefully, so that it still sends its pending commands.
      const { client } = it as { client: { close?(): Promise<void> } };
      if (client.close === undefined) await it.close();
      else await client.close();
      assert(ended.every(({ status }) => status === "rejected"));
      await until(
        "all of the client's connections are closed",
        async () => await connected(own) === before,
      );
      assertEquals(await own.command("ZCARD", "{k}:line"), 0);
      await own.command("SCRIPT", "FLUSH");
    }
    await lock.release();
  },
);

test(
  "a waiter is served even if the client throws during the previous holder's release",
  async () => {
    await using server = await startRedis();
    const client = new Redis(server.url);
    let isBroken = false;
    const breaker = new Proxy(client, {
      get(target, name) {
        const member = Reflect.get(target, name);
        if (typeof member !== "function") return member;
        return (...args: unknown[]) => {
          if (isBroken && ["eval", "evalsha"].includes(String(name))) {
            throw new Error("no more today");
          }
          return member.apply(target, args);
        };
      },
    });
    const options = { ttl: 10, waitMs: 25_000 };
    const holder = await acquireLock(breaker, "breaker", options);
    const waiting = acquireLock(breaker, "breaker", options);
    await until(
      "the waiter is queued",
      async () => await server.command("EXISTS", "{breaker}:line") === 1,
    );
    await holder.release();
    const second = await waiting;
    const last = acquireLock(breaker, "breaker", options);
    // Outlast the hand-off window, so that the release has to enqueue the last waiter.
    stall(11);
    isBroken = true;
    const leaving = second.release();
    isBroken = false;
    await assertRejects(() => leaving, LockBackendError);
    const lock = await last;
    assert(lock.isAcquired());
    await lock.release();
    client.disconnect();
  },
  { allowTimers: STAYS_SUBSCRIBED },
);
