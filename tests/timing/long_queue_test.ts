/**
 * What a line of many costs the server and the process, in which order it is
 * served, and what is left when it is gone.
 */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";
import type { Redis } from "ioredis";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  inspectLock,
  type IoredisClient,
  LockBackendError,
  LockLostError,
  type LockOptions,
  type LockTarget,
  type QueueRequest,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { RELEASE_TO_NEXT } from "../../src/backends/redis/scripts/queue.ts";
import { drawOwner } from "../../src/core/common/owners.ts";
import {
  allClients,
  type ClientKind,
  runtimeClients,
} from "../support/clients.ts";
import { FakeClock } from "../support/fake_clock.ts";
import { areInLine } from "../support/line.ts";
import { spawnScript } from "../support/process.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import {
  after,
  before,
  isFull,
  test,
  timersEnd,
  timersLeft,
} from "../support/test.ts";
import { until } from "../support/until.ts";

/** As a kind of client. */
const IN_MEMORY = {
  name: "memory",
  open: () =>
    Promise.resolve({
      client: memory(),
      [Symbol.asyncDispose]: () => Promise.resolve(),
    }),
};

const WAITER = new URL("../support/programs/waiter.ts", import.meta.url);
const PATIENT: LockOptions = { ttl: 30, waitMs: 25_000 };
const LISTENS_ON = "who waited listens on for a second";

/** For tests that are about no client. */
const [ioredis] = allClients;
const kinds = runtimeClients.filter(({ name }) =>
  ["ioredis", "redis", "bun"].includes(name)
);

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(async () => {
  await server.stop();
  await timersEnd();
});

/** One test for each kind of client, side by side, on a server of its own. */
function costs(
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
          "only fences and the index of queues are left",
          async () =>
            (await own.command("KEYS", "*") as string[])
              .every((key) => /:fence$|^lock:inbox:queues$/.test(key)),
        );
      } catch (cause) {
        throw new Error(`With ${kind.name}: ${cause}`, { cause });
      }
    }));
    for (const end of ended) if (end.status === "rejected") throw end.reason;
  }, { allowTimers: LISTENS_ON });
}

function wait(on: LockTarget, key: string, options: LockOptions = {}) {
  const waiting = acquireLock(on, key, {
    ...PATIENT,
    ...options,
    throwOnFail: true,
  });
  // Looked at later, or not at all where the test fails before.
  waiting.catch(() => {});
  return waiting;
}

const inLine = (key: string, count: number, at: RedisServer) =>
  until(
    `${count} in line`,
    async () =>
      areInLine(await at.command("ZRANGE", `{${key}}:line`, 0, -1), count),
  );

/** How many connections there are. */
const connected = async (at: RedisServer) =>
  String(await at.command("CLIENT", "LIST")).match(/^id=/gm)?.length;

/** The backend of a client, one anew; or the memory that it is. */
function backendOf(name: string, client: LockTarget): Backend {
  return name === "memory" ? client as Backend : redis(client as IoredisClient);
}

/** How many connections listen there. */
async function listening(at: RedisServer): Promise<number> {
  const list = await at.command("CLIENT", "LIST", "TYPE", "pubsub");
  return String(list).split("\n").filter((line) => line !== "").length;
}

/** How many commands clients have sent: not those that scripts call. */
async function commands(at: RedisServer): Promise<number> {
  const stats = String(await at.command("INFO", "commandstats"));
  let count = 0;
  for (const [, name, calls] of stats.matchAll(/cmdstat_(\S+):calls=(\d+)/g)) {
    // What a script calls is counted too; all that we send is one of these.
    if (/^(eval|evalsha|set|subscribe|unsubscribe|ping)$/.test(name)) {
      // SET with NX is ours, that without a script's: none here is without.
      if (name !== "set") count += Number(calls);
    }
  }
  return count;
}

test("a busy line sets no timer for each hand-over", async () => {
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
  // Two clients have two inboxes: each calls the other, hundreds of times.
  await Promise.all([one, other, one, other].map(take));
  assertEquals(handOvers, 1_200);
  assert(most < 100, `${most} timers at a time`);
}, { allowTimers: LISTENS_ON });

costs(
  "who leaves may close the client right after",
  async (on, own, kind) => {
    const holder = await acquireLock(on, "left");
    // As in a process that has never left a line before; the server knows it.
    await own.command("SCRIPT", "LOAD", RELEASE_TO_NEXT.lua);
    RELEASE_TO_NEXT.sha = undefined;
    await using other = await kind.open(own.url);
    const client = other.client as unknown as {
      quit?(): Promise<unknown>;
      send(command: string, args: string[]): Promise<unknown>;
    };
    const stop = new AbortController();
    const waiting = wait(other.client, "left", { signal: stop.signal });
    await inLine("left", 1, own);
    stop.abort(new Error("enough"));
    // Bun's has no such thing: there it is what is answered in its place.
    await (client.quit?.() ?? client.send("PING", []));
    // Not later: a line that nobody stands in is forgotten all the same.
    assertEquals(await own.command("ZCARD", "{left}:line"), 0);
    await assertRejects(() => waiting, Error, "enough");
    await holder.release();
  },
);

costs(
  "a newcomer who does not wait never slips in between",
  async (on, own, kind) => {
    const key = "busy";
    await using other = await kind.open(own.url);
    await using newcomer = await kind.open(own.url);
    const first = await acquireLock(on, key, { ttl: 30 });
    // Everybody is in line before the first of them is served, and stands there
    // again before the last is.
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
    await inLine(key, 10, own);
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
    assert(rounds > 100, `only ${rounds} changes of hands`);
  },
);

costs(
  "none of those who come as the lock is freed overtakes another",
  async (on, own) => {
    const key = "freed";
    const first = await acquireLock(on, key, { waitMs: 1_000 });
    // Each script is unknown, and sent again: the lock is freed in between.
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

costs(
  `${MANY} waits need one connection to listen, and one channel`,
  async (on, own) => {
    const hold = `for i = 0, ${MANY - 1} do
    redis.call("SET", "many:" .. i, ARGV[1], "PX", 600000)
  end`;
    // As one of us would: who knows of the line is not asked so often.
    await own.command("EVAL", hold, 0, `${"0".repeat(32)}@`);
    const all = [];
    while (all.length < MANY) {
      const keys = Array.from(
        { length: AT_ONCE },
        (_, i) => `many:${all.length + i}`,
      );
      // A busy machine takes its time.
      all.push(...keys.map((key) => wait(on, key, { waitMs: Infinity })));
      const lines = keys.map((key) => `{${key}}:line`);
      await until(
        `${all.length} are in line`,
        async () => await own.command("EXISTS", ...lines) === AT_ONCE,
      );
    }
    await until("one listens", async () => await listening(own) === 1);
    // The server's own word on FLUSHALL comes by another.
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
    // One that was silent is replaced, and may be on its way.
    await until("one listens still", async () => await listening(own) === 1);
    while (locks.length > 0) {
      const some = locks.splice(0, AT_ONCE);
      const results = await Promise.all(some.map((lock) => lock.release()));
      assertEquals(results.filter((freed) => !freed).length, 0, "were lost");
    }
    await until("it listens no more", async () => await listening(own) === 0);
  },
);

costs(
  "who listens goes when nobody waits, and with the client",
  async (_, own, kind) => {
    await using holding = await kind.open(own.url);
    const waiting = await kind.open(own.url);
    const holder = await acquireLock(holding.client, "idle");
    const next = wait(waiting.client, "idle");
    await inLine("idle", 1, own);
    await until("one listens", async () => await listening(own) === 1);
    await holder.release();
    await (await next).release();
    await until("it listens no more", async () => await listening(own) === 0);
    const again = await acquireLock(holding.client, "idle");
    const last = wait(waiting.client, "idle").catch((error) => error);
    await inLine("idle", 1, own);
    await until("one listens", async () => await listening(own) === 1);
    await waiting.close();
    await until("it went with it", async () => await listening(own) === 0);
    assertInstanceOf(await last, LockBackendError);
    await again.release();
  },
);

costs(
  "a process whose client is closed ends, whoever waits in it",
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
    await inLine("closing", 2, own);
    script.send({ do: "close" });
    await script.next("closed");
    assertEquals(await script.exited, { code: 0, signal: null });
    assertEquals(script.stderr, "", "nothing is printed");
    await holder.release();
  },
);

for (const how of ["without waiting", "by a turn"]) {
  costs(
    `a hundred who wait for one who came in ${how} cost less than a command per second`,
    async (on, own, kind) => {
      await using other = await kind.open(own.url);
      let holder = await acquireLock(other.client, "held", { ttl: 60 });
      if (how === "by a turn") {
        const next = wait(other.client, "held", { ttl: 60 });
        await inLine("held", 1, own);
        await holder.release();
        holder = await next;
        // It makes a full lease of the short one, and asks for no more.
        await holder.extend();
      }
      const all = Array.from(
        { length: 100 },
        (_, i) =>
          wait(on, "held", { localTurns: i % 2 ? 16 : 0 })
            .then((lock) => lock.release()),
      );
      // Half of them share a place.
      await inLine("held", 51, own);
      // What comes in the first heartbeat is the end of standing in line.
      await new Promise((go) => setTimeout(go, 1_300));
      const before = await commands(own);
      const begunAt = performance.now();
      await new Promise((go) => setTimeout(go, 4_000));
      const sent = await commands(own) - before;
      const seconds = (performance.now() - begunAt) / 1_000;
      assert(sent >= 1, "nobody asks any more");
      assert(sent <= seconds + 1, `${sent} commands in ${seconds} s`);
      await holder.release();
      await Promise.all(all);
    },
  );
}

costs(
  "an acquisition costs the same, however many wait",
  async (on, own, kind) => {
    await using other = await kind.open(own.url);
    // The first who wait have more to say: who they are, and what a script is.
    for (const count of [5, 1, 200]) {
      const key = `cost:${count}`;
      const holder = await acquireLock(other.client, key, { ttl: 60 });
      const before = await commands(own);
      const all = Array.from(
        { length: count },
        () => wait(on, key, { localTurns: 0 }).then((lock) => lock.release()),
      );
      await inLine(key, count, own);
      await holder.release();
      await Promise.all(all);
      // The holder's own two, a subscription, and what is asked from time to time.
      const spent = await commands(own) - before - 2;
      if (count !== 5) {
        assert(spent <= 2 * count + 4, `${spent} commands for ${count}`);
      }
    }
  },
);

costs(
  "with localTurns: 0 the order of the line is the order of grants",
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
      await inLine(key, 75, own);
      const line = await own.command("ZRANGE", `{${key}}:line`, 0, -1);
      const inOrder = (line as string[]).map((member) => member.split(" ")[2]);
      await holder.release();
      const passed: { owner: string; fencingToken: number }[] = [];
      for (const script of scripts) {
        const { locks } = await script.next("passed");
        passed.push(...locks as typeof passed);
      }
      // They say in which order they were held, whichever process it was.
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

costs(
  "withLock() on a frozen server does not wait for it to tell the loss",
  async (_, own, kind) => {
    await using it = await kind.open(own.url);
    let isLost = false;
    const running = withLock(it.client, "frozen", async (lock) => {
      const { signal } = lock;
      const lost = new Promise<void>((done) =>
        signal.addEventListener("abort", () => done(), { once: true })
      );
      own.freeze();
      await lost;
      isLost = true;
      return "done";
    }, { ttl: 0.6 });
    const error = await assertRejects(() => running, LockLostError);
    assert(isLost);
    assertEquals(error.reason, "unreachable");
    // It is still frozen: nobody was waited for. Frozen, it forgot nothing.
    own.thaw();
    await until(
      "nothing is left",
      async () => await own.command("DBSIZE") === 0,
    );
  },
);

costs(
  "a key that somebody gave no expiry is held, not lost",
  async (on, own) => {
    const lock = await acquireLock(on, "persistent", { ttl: 5 });
    assertEquals(await own.command("PERSIST", "persistent"), 1);
    const resumed = await DistributedLock.resume(on, JSON.stringify(lock));
    resumed.assertHeld();
    assert(resumed.remainingMs > 60_000);
    assertFalse(resumed.signal.aborted);
    const { held, remainingMs } = await inspectLock(on, "persistent");
    assertEquals([held, remainingMs], [true, undefined]);
    await resumed.extend();
    assert(resumed.remainingMs <= 5_000, "it has one again");
    assertEquals(await resumed.release(), true);
  },
);

costs(
  "who closes the client as patience ends leaves no place",
  async (on, own, kind) => {
    // Bun's client throws away what it has not sent when it is closed.
    if (kind.name === "bun") return;
    // On a server that has never seen how one leaves.
    const lock = await acquireLock(on, "k");
    for (const count of [1, 2]) {
      const before = await connected(own);
      const it = await kind.open(own.url);
      const end = new AbortController();
      const waiting = Array.from(
        { length: count },
        (_, i) => wait(it.client, "k", { signal: end.signal, localTurns: i }),
      );
      await inLine("k", count, own);
      end.abort();
      const ended = await Promise.allSettled(waiting);
      // As one ends a client that is still to send what it was told to.
      const { client } = it as { client: { close?(): Promise<void> } };
      if (client.close === undefined) await it.close();
      else await client.close();
      assert(ended.every(({ status }) => status === "rejected"));
      await until(
        "all of its connections are gone",
        async () => await connected(own) === before,
      );
      assertEquals(await own.command("ZCARD", "{k}:line"), 0);
      await own.command("SCRIPT", "FLUSH");
    }
    await lock.release();
  },
);

test("a doubt about a key that has no expiry ends with the lock held", async () => {
  await using it = await ioredis.open(server.url);
  const clock = new FakeClock();
  const inner = redis(it.client as IoredisClient);
  const on = {
    name: "redis, by a clock that can be set",
    clock,
    tryAcquire: inner.tryAcquire.bind(inner),
    extend: inner.extend.bind(inner),
    release: inner.release.bind(inner),
    discard: inner.discard.bind(inner),
    inquire: inner.inquire.bind(inner),
  };
  const lock = await acquireLock(on, "doubt", { ttl: 5 });
  const { signal } = lock;
  assertEquals(await server.command("PERSIST", "doubt"), 1);
  clock.stepWall(3_600_000);
  assertFalse(lock.isAcquired(), "held before the server was asked");
  await until("the server has been asked", () => lock.isAcquired());
  assertFalse(signal.aborted);
  lock.assertHeld();
  assert(lock.remainingMs > 60_000);
  assertEquals(await lock.release(), true);
});

test("who comes stands behind all others also where the clock was set back", async () => {
  await using it = await ioredis.open(server.url);
  const { queue } = redis(it.client as IoredisClient);
  const key = "set back";
  const beside = `{${key}}:line`;
  const wish = { key, ttlMs: 30_000, fencing: false };
  await server.command("SET", key, "somebody", "PX", 60_000);
  // As of a server whose clock was far ahead.
  const ahead = 2 ** 52;
  const before = `30000 0 ${drawOwner()}`;
  await server.command("ZADD", beside, String(ahead), before);
  const tickets: (number | undefined)[] = [];
  for (let place = 2; place < 5; place++) {
    const [answer] = await queue!.enqueue([{ ...wish, owner: drawOwner() }]);
    assert(!(answer instanceof Error) && !answer.granted);
    assertEquals(answer.position, place);
    tickets.push(answer.ticket);
  }
  assertEquals(tickets, [ahead + 1, ahead + 2, ahead + 3]);
  await server.command("DEL", key, beside);
});

test("a line that nobody asks for any more is forgotten by itself", async () => {
  await using it = await ioredis.open(server.url);
  const { queue } = redis(it.client as IoredisClient);
  const key = "forgotten";
  const beside = `{${key}}:line`;
  const wish = { key, owner: drawOwner(), ttlMs: 30_000, fencing: false };
  const leftMs = async () => Number(await server.command("PTTL", beside));
  await server.command("SET", key, "somebody", "PX", 60_000);
  await queue!.enqueue([wish]);
  assert(await leftMs() > 0, "it is there for ever");
  await server.command("PEXPIRE", beside, 500);
  // And each question has it kept on.
  await queue!.enqueue([wish]);
  assert(await leftMs() > 5_000);
  await server.command("DEL", key, beside);
});

test("a place is left also where the lease that it was to bring would be over", async () => {
  await using it = await ioredis.open(server.url);
  const client = it.client as unknown as Redis;
  let fails = 0;
  const { queue } = redis(async ([command, ...words]) => {
    if (fails-- > 0) throw new Error("Connection is closed.");
    return await client.call(command, ...words);
  });
  const key = "left late";
  await server.command("SET", key, "somebody", "PX", 60_000);
  const [brief, other] = [1, 30_000].map((ttlMs) => ({
    ...{ key, owner: drawOwner(), ttlMs, fencing: false },
  }));
  // As long as others stand there the line is not forgotten.
  await queue!.enqueue([brief, other]);
  fails = 3;
  queue!.withdraw(brief);
  const size = () => server.command("ZCARD", `{${key}}:line`);
  await until("it has left", async () => await size() === 1);
  assert(fails <= 0, "nothing has failed");
  await server.command("DEL", key, `{${key}}:line`);
});

test("who was passed over, and comes back, stands where it stood", async () => {
  await using it = await ioredis.open(server.url);
  const { queue } = redis(it.client as IoredisClient);
  const key = "passed over";
  const beside = `{${key}}:line`;
  const [first, second] = [1, 2].map(() => ({
    ...{ key, owner: drawOwner(), ttlMs: 30_000, fencing: false },
  }));
  const stand = async (wish: QueueRequest) => {
    const [answer] = await queue!.enqueue([wish]);
    assert("granted" in answer);
    return answer;
  };
  await server.command("SET", key, "somebody", "PX", 60_000);
  const before = await stand(first);
  await stand(second);
  assert(!before.granted);
  const { ticket } = before;
  const passOver = () =>
    server.command("ZREM", beside, `30000 0 ${first.owner}`);
  await passOver();
  const back = await stand({ ...first, ticket });
  assert(!back.granted);
  assertEquals([back.ticket, back.position, back.wasDropped], [
    ticket,
    1,
    true,
  ]);
  const again = await stand({ ...first, ticket });
  assertEquals(!again.granted && again.wasDropped, false);
  await passOver();
  await server.command("DEL", key);
  assertEquals((await stand({ ...first, ticket })).granted, true);
  await server.command("DEL", key, beside);
});

for (const { name, open } of [IN_MEMORY, ...kinds]) {
  test(`${name}: a release puts who is next behind all others`, async () => {
    await using it = await open(server.url);
    const backend = backendOf(name, it.client);
    const queue = backend.queue!;
    const key = `next by ${name}`;
    const [hold, other, next] = [1, 2, 3].map(() => ({
      ...{ key, owner: drawOwner(), ttlMs: 30_000, fencing: false },
    }));
    assert((await backend.tryAcquire(hold)).granted);
    const [before] = await queue.enqueue([other]);
    assert("granted" in before && !before.granted);
    const answer = await queue.release(hold, next);
    assertEquals(answer.verdict, "done");
    const behind = answer.next;
    assert(behind !== undefined && !behind.granted);
    assertEquals(behind.position, 1);
    assert(behind.ticket! > before.ticket!);
    assertEquals((await backend.inquire(other)).verdict, "done");
    // With nobody else there, it has the key by its own release.
    assertEquals((await queue.release(other, undefined)).verdict, "done");
    const last = await queue.release(next, hold);
    assert(last.next?.granted);
    assertEquals(await backend.release(hold), "done");
  });
}

test("a release by what may be a test double finds the queue behind a prefix", async () => {
  await using it = await ioredis.open(server.url);
  const client = it.client as unknown as Redis;
  const [key, queue] = ["app:k", "app:{k}:line"];
  const hold = { key: "k", owner: "me" };
  // As a wrapper sends it, which puts the prefix before keys and nothing else.
  const wrapper = {
    set: () => Promise.resolve(null),
    get: () => Promise.resolve(null),
    del: () => Promise.resolve(0),
    eval: (lua: string, count: number, ...words: string[]) => {
      const keys = words.slice(0, count).map((key) => `app:${key}`);
      return client.eval(lua, count, ...keys, ...words.slice(count));
    },
  };
  await client.set(key, "me");
  await client.zadd(queue, 1, `30000 0 ${drawOwner()}`);
  assertEquals(await redis(wrapper).release(hold), "done");
  // It went to the one who waited.
  assert(await client.get(key) !== "me" && await client.exists(key) === 1);
  await client.del(key, queue);
});

test("what has no expiry is not given one by so much more, or less", async () => {
  await using it = await ioredis.open(server.url);
  const on = redis(it.client as IoredisClient);
  const claim = { key: "without end", owner: drawOwner(), ttlMs: 5_000 };
  await on.tryAcquire(claim);
  await server.command("PERSIST", claim.key);
  for (const byMs of [1_000, -1_000]) {
    const standing = await on.prolong!(claim, byMs);
    assertEquals([standing.verdict, standing.leftMs], ["done", Infinity]);
  }
  assertEquals(await server.command("PTTL", claim.key), -1);
  assertEquals(await on.release(claim), "done");
});
