/** Waiting on a quorum of three servers: order, cost, lost notifications and killed waiters. */
import { assert, assertEquals } from "@std/assert";
import process from "node:process";

import {
  acquireLock,
  type Backend,
  type DistributedLock,
  redis,
  redlock,
  type RedlockOptions,
  releaseAll,
} from "@dreamer/utils/lock";
import type { IoredisClient } from "../../../../src/backends/redis/clients/ioredis.ts";
import { untilNotifiable } from "../../../support/notifiable.ts";
import { clients, type OpenClient } from "../../../support/redis/clients.ts";
import { overlap } from "../../../support/scenarios/overlap.ts";
import { spawnScript } from "../../../support/processes/process.ts";
import { startProxy } from "../../../support/network/proxy.ts";
import { type RedisServer, startRedis } from "../../../support/redis/server.ts";
import { after, before, test, timersEnd } from "../../../support/test.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { withClock } from "../../../support/time/with_clock.ts";
import { until } from "../../../support/time/until.ts";
import { seededRandom } from "../../../support/random.ts";

const OVERLAPPER = new URL(
  "../../../support/programs/overlapper.ts",
  import.meta.url,
);

/** A generous timeout, because the machine may be busy. */
const PATIENT = { serverTimeoutMs: 10_000 };

let servers: RedisServer[];
before(async () => {
  servers = await Promise.all([1, 2, 3].map(() => startRedis()));
  // Load the scripts on every server. A client that is closed right after its release can't send
  // the script's text to a server that replies after the majority.
  await Promise.all(servers.map(async ({ url }) => {
    await using it = await clients[0].open(url);
    const server = redis(it.client as IoredisClient);
    const claim = { key: "first", owner: "first", ttlMs: 1_000 };
    await server.tryAcquire(claim);
    await server.releaseAsMember!(claim);
  }));
});
after(() => Promise.all(servers.map((server) => server.stop())));

/** Opens quorums with separate clients, which look like separate processes to the servers. */
class Processes implements AsyncDisposable {
  readonly #opened: OpenClient[] = [];
  readonly #prefix: string;

  /** @param prefix The prefix of all keys that the test locks. */
  constructor(prefix: string) {
    this.#prefix = prefix;
  }

  async open(
    kind = clients[0],
    options: RedlockOptions = PATIENT,
    clock?: FakeClock,
  ): Promise<Backend> {
    const opened = await Promise.all(servers.map(({ url }) => kind.open(url)));
    this.#opened.push(...opened);
    const members = opened.map(({ client }) =>
      clock ? withClock(redis(client as IoredisClient), clock) : client
    );
    return redlock(members, options);
  }

  async [Symbol.asyncDispose]() {
    await nothingLeft(this.#prefix);
    for (const { close } of this.#opened.splice(0)) await close();
    await timersEnd();
  }
}

/**
 * Waits until the keys with `prefix` are gone, because a release resolves as soon as a majority has
 * replied. If a busy server votes after its client was closed, the vote stays until it expires. So
 * each test checks only its own keys, and gives up before they would expire.
 *
 * A fencing token and a hold's metadata may stay, because neither locks anything. The metadata stays
 * for an hour if the reply to a renewal arrives after the release has started.
 */
function nothingLeft(prefix: string): Promise<void> {
  return until("no key is left", async () => {
    for (const { command } of servers) {
      const keys = await command("KEYS", `*${prefix}*`) as string[];
      if (keys.some((key) => !/:(fence|since)$/.test(key))) return false;
    }
    return true;
  }, 15_000);
}

/** Waits until `count` waiters are queued for the turn, which someone else has. */
async function queued(key: string, count: number): Promise<void> {
  await untilNotifiable(servers[0], `${key}:turn`, count);
}

const wait = (on: Backend, key: string) =>
  acquireLock(on, key, { ttl: 30, waitMs: 25_000, throwOnFail: true });

test("twenty waiters on a quorum are served in order, and one at a time", async () => {
  await using processes = new Processes("k0");
  let holder = await wait(await processes.open(), "k0");
  const served: number[] = [];
  const waiting: Promise<DistributedLock>[] = [];
  for (let i = 0; i < 20; i++) {
    const on = await processes.open(clients[i % 2]);
    const one = wait(on, "k0");
    one.then(() => served.push(i), () => {});
    waiting.push(one);
    await queued("k0", i + 1);
  }
  for (const next of waiting) {
    assert(await holder.release());
    holder = await next;
  }
  await holder.release();
  assertEquals(served, served.toSorted((a, b) => a - b));
  assertEquals(served.length, 20);
});

test("a waiter on a quorum gets the lock even if every notification is lost", async () => {
  await using processes = new Processes("k1");
  const holder = await wait(await processes.open(), "k1");
  const waiting = wait(await processes.open(), "k1");
  await queued("k1", 1);
  let isCut = true;
  const cutting = (async () => {
    while (isCut) {
      for (const { command } of servers) {
        await command("CLIENT", "KILL", "TYPE", "pubsub");
      }
    }
  })();
  try {
    await holder.release();
    const lock = await waiting;
    assert(lock.isAcquired());
    await lock.release();
  } finally {
    isCut = false;
    await cutting;
  }
});

test("a turn that a slow server grants late is released", async () => {
  await using processes = new Processes("k5");
  const on = await processes.open(clients[0], {});
  await (await acquireLock(on, "k5")).release();
  servers[0].freeze();
  try {
    const lock = await wait(on, "k5");
    servers[0].thaw();
    assert(await lock.release());
  } finally {
    servers[0].thaw();
  }
  const { command } = servers[0];
  await until(
    "the turn and the lock are free",
    async () => await command("EXISTS", "k5:turn", "k5") === 0,
    15_000,
  );
});

test("a waiter moves to the next server if the one with its queue hangs", async () => {
  await using processes = new Processes("k8");
  const holder = await wait(await processes.open(clients[0], {}), "k8");
  const end = new AbortController();
  const { signal } = end;
  const options = { ttl: 30, waitMs: Infinity, signal };
  const waiting = acquireLock(
    await processes.open(clients[0], {}),
    "k8",
    options,
  );
  let next: DistributedLock | undefined;
  waiting.then((lock) => next = lock, () => {});
  await queued("k8", 1);
  servers[0].freeze();
  try {
    assert(await holder.release());
    await until("the waiter has the lock", () => next, 15_000);
    assert(await next!.release());
  } finally {
    end.abort();
    servers[0].thaw();
  }
});

test("a turn is freed although its first release is lost", async () => {
  await using processes = new Processes("k7");
  await using wire = await startProxy(servers[0].port);
  // This client doesn't resend a command that got no reply.
  const { open } = clients.find(({ name }) => name === "redis")!;
  const urls = [wire.url, servers[1].url, servers[2].url];
  const opened = await Promise.all(urls.map((url) => open(url)));
  const on = redlock(opened.map(({ client }) => client), PATIENT);
  const lock = await wait(on, "k7");
  let isLost = false;
  wire.hangUpOn((words) => !isLost && (isLost = words.includes("k7:turn")));
  await lock.release();
  assert(isLost);
  await (await wait(await processes.open(), "k7")).release();
  await Promise.all(opened.map(({ close }) => close()));
});

test("a waiter on a quorum gets a lock that another library deletes", async () => {
  await using processes = new Processes("k2");
  // Their lease outlasts the wait, so only the deletion can end it.
  for (const { command } of servers) {
    await command("SET", "k2", "theirs", "PX", 600_000);
  }
  const waiting = wait(await processes.open(), "k2");
  const hasTurn = async () =>
    await servers[0].command("EXISTS", "k2:turn") === 1;
  await until("the waiter has its turn", hasTurn);
  for (const { command } of servers) await command("DEL", "k2");
  await (await waiting).release();
});

test("a killed waiter is skipped, and leaves no key", async () => {
  await using processes = new Processes("overlap");
  const on = await processes.open();
  // Hold the turns directly. A waiter's turn has a lease of only 3 s, so on a busy machine the
  // other process could get it, and would be killed as a holder.
  const holdTurn = (i: number) =>
    acquireLock(on.servers![0], `overlap:${i}:turn`, { ttl: 600 });
  const holder = await holdTurn(0);
  const rest: DistributedLock[] = [];
  for (let i = 1; i < 12; i++) rest.push(await holdTurn(i));
  await using other = spawnScript(OVERLAPPER, servers.map(({ url }) => url));
  await queued("overlap:0", 1);
  const waiting = wait(await processes.open(), "overlap:0");
  await queued("overlap:0", 2);
  other.kill("SIGKILL");
  await other.exited;
  await holder.release();
  await (await waiting).release();
  for (const lock of rest) await lock.release();
});

test("an uncontended lock on a quorum costs two commands on each server, and two more for the turn", async () => {
  await using processes = new Processes("k4");
  // Stop the clock, because one slow reply would move the turn to the next server.
  const on = await processes.open(clients[0], PATIENT, new FakeClock());
  // Load the scripts into the servers' caches.
  await (await wait(on, "k4")).release();
  await nothingLeft("k4");
  const calls = async (server: RedisServer) => {
    const stats = String(await server.command("INFO", "commandstats"));
    return Object.fromEntries(
      [...stats.matchAll(/cmdstat_(\S+):calls=(\d+)/g)].map((
        [, name, calls],
      ) => [name, Number(calls)]),
    );
  };
  for (const { command } of servers) await command("CONFIG", "RESETSTAT");
  for (let i = 0; i < 10; i++) {
    const lock = await acquireLock(on, "k4", { waitMs: 25_000 });
    // A vote that arrives after the release would cost one more command.
    await until("all servers have voted", async () => {
      const votes = servers.map(({ command }) => command("EXISTS", "k4"));
      return (await Promise.all(votes)).every((vote) => vote === 1);
    });
    assert(await lock?.release());
  }
  for (const [i, server] of servers.entries()) {
    const count = i === 0 ? 20 : 10;
    await until("the server has run the expected commands", async () => {
      const { set, evalsha } = await calls(server);
      return set === count && evalsha === count;
    });
    const { eval: evals, publish } = await calls(server);
    assertEquals([evals, publish], [undefined, undefined]);
  }
});

test("overlapping sets of keys on a quorum exclude each other, and don't deadlock", async () => {
  await using processes = new Processes("sets");
  const seed = Number(process.env.SOAK_SEED ?? Math.random() * 1e6 | 0);
  const outcome = await overlap({
    on: [await processes.open(), await processes.open(clients[1])],
    clients: 30,
    seconds: 1,
    prefix: "sets",
    waitMs: 25_000,
    ttl: 30,
    random: seededRandom(seed),
  });
  assertEquals(outcome.problems, [], `seed ${seed}`);
  assert(outcome.served >= 30, `${outcome.served} served`);
});

test("closing the clients right after a release on a quorum does not block the next waiter", async () => {
  await using processes = new Processes("k6");
  const own = await Promise.all(servers.map(({ url }) => clients[0].open(url)));
  const on = redlock(own.map(({ client }) => client), PATIENT);
  const holder = await wait(on, "k6");
  const waiting = acquireLock(await processes.open(), "k6", {
    ttl: 30,
    waitMs: 10_000,
    throwOnFail: true,
  });
  await queued("k6", 1);
  assert(await holder.release());
  await Promise.all(own.map(({ close }) => close()));
  await (await waiting).release();
});

test("releaseAll() ends the subscription of a quorum's waiters", async () => {
  await using processes = new Processes("ending");
  const [holder, waiter] = [await processes.open(), await processes.open()];
  await using _ = await acquireLock(holder, "ending", { waitMs: 30_000 });
  const waiting = acquireLock(waiter, "ending", { waitMs: 30_000 })
    .catch((error) => error.name);
  const isSubscribed = () =>
    waiter.servers!.some(({ queue }) => queue!.isSubscribed);
  await until("the waiter has subscribed", isSubscribed);
  await releaseAll(waiter);
  assertEquals([isSubscribed(), await waiting], [false, "LockBackendError"]);
});
