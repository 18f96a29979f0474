/** A quorum of five servers, some of which are killed, paused or restarted without their data. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertInstanceOf,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  inspectLock,
  LockBackendError,
  type LockEvent,
  redlock,
  type RedlockOptions,
  withLock,
} from "@dreamer/utils/lock";
import { allFeatures, resolveBackend } from "../../../../src/api/connect.ts";
import {
  allClients,
  clients,
  type OpenClient,
} from "../../../support/redis/clients.ts";
import { startProxy } from "../../../support/network/proxy.ts";
import { type RedisServer, startRedis } from "../../../support/redis/server.ts";
import { test, timersEnd, timersLeft } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const DAY_MS = 86_400_000;
/** For tests in which no server has to time out, because the machine may be busy. */
const PATIENT = { serverTimeoutMs: 10_000 };
const KINDS = ["ioredis", "redis", "ioredis5", "redis5", "redis pool"];

/** Five servers, and a quorum over them. */
class World implements AsyncDisposable {
  readonly servers: RedisServer[] = [];
  readonly events: LockEvent[] = [];
  on!: Backend;
  readonly #opened: OpenClient[] = [];
  #options: RedlockOptions = {};

  /** @param args Extra command-line arguments for each server. */
  static async open(
    options: RedlockOptions = {},
    args: string[] = [],
  ): Promise<World> {
    const world = new World();
    world.#options = options;
    const starting = KINDS.map(() => startRedis({ args }));
    world.servers.push(...await Promise.all(starting));
    world.on = await world.quorum();
    return world;
  }

  /** Opens a quorum with its own clients, like that of another process. */
  async quorum(): Promise<Backend> {
    const opened = await Promise.all(
      this.servers.map(({ url }, i) =>
        allClients.find(({ name }) => name === KINDS[i])!.open(url)
      ),
    );
    this.#opened.push(...opened);
    return redlock(opened.map(({ client }) => client), {
      ...this.#options,
      onEvent: (event) => void this.events.push(event),
    });
  }

  /** Counts the servers in `among` that have `key`. */
  async countServersWith(key: string, among = this.servers): Promise<number> {
    const replies = await Promise.all(
      among.map(({ command }) => command("EXISTS", key)),
    );
    return replies.filter((reply) => reply === 1).length;
  }

  /** Waits until exactly `count` servers have `key`. */
  async untilOn(key: string, count: number, among?: RedisServer[]) {
    await until(
      `${count} server(s) have ${key}`,
      async () => await this.countServersWith(key, among) === count,
    );
  }

  async [Symbol.asyncDispose]() {
    for (const { close } of this.#opened) await close();
    await timersEnd();
    for (const server of this.servers) await server.stop();
  }
}

/** Acquires, extends, inspects, waits for and releases a lock. */
async function live(on: Backend, key: string): Promise<void> {
  const lock = await acquireLock(on, key, { fencing: true, label: "first" });
  const taken = await acquireLock(on, key, { throwOnFail: false });
  assertStrictEquals(taken, null);
  await lock.extend(60);
  assert(lock.remainingMs > 50_000);
  const { held, label } = await inspectLock(on, key);
  assertEquals([held, label], [true, "first"]);
  const waiting = acquireLock(on, key, { waitMs: 25_000, fencing: true });
  assertEquals(await lock.release(), true);
  const next = await waiting;
  assert(next.fencingToken! > lock.fencingToken!);
  assertEquals(await next.release(), true);
}

for (const killed of [1, 2]) {
  test(`with ${killed} of five servers killed, locks keep working and regain their votes after a restart`, async () => {
    await using world = await World.open();
    const { servers, on } = world;
    const [away, here] = [servers.slice(0, killed), servers.slice(killed)];
    for (const server of away) await server.kill();
    await live(on, "k");
    await world.untilOn("k", 0, here);
    const lock = await acquireLock(on, "k", { ttl: 12, autoExtend: true });
    for (const server of away) await server.restart();
    // A queued attempt or a renewal restores the missing votes.
    await world.untilOn("k", 5);
    assert(lock.isAcquired());
    assertEquals(await lock.release(), true);
    await world.untilOn("k", 0);
  });
}

test("with three of five servers killed, the error has a cause for each of them", async () => {
  await using world = await World.open();
  const { servers, on } = world;
  const lock = await acquireLock(on, "held", { ttl: 10, autoExtend: true });
  const { signal } = lock;
  for (const server of servers.slice(0, 3)) await server.kill();
  for (const options of [{}, { throwOnFail: false }, { waitMs: 3_000 }]) {
    const error = await assertRejects(
      // Clean-ups on the killed servers are retried until the lease ends.
      () => acquireLock(on, "k", { ttl: 6, ...options }),
      LockBackendError,
    );
    assertEquals(
      error.message,
      'Cannot acquire "k": servers 1, 2 and 3 of 5 failed',
    );
    const { cause } = error;
    assertInstanceOf(cause, AggregateError);
    assertEquals(cause.errors.length, 3);
    for (const each of cause.errors) assertInstanceOf(each, LockBackendError);
  }
  await world.untilOn("k", 0, servers.slice(3));
  // The held lock can't be renewed, so it is lost when its lease ends.
  await until("the lock is lost", () => signal.aborted);
  assertEquals(signal.reason.reason, "unreachable");
  assert(world.events.some(({ type }) => type === "extend-failed"));
  // The last extension is still waiting for replies, but soon times out.
  await timersEnd();
});

test("calls finish while one server is paused", async () => {
  await using world = await World.open();
  const { servers, on } = world;
  for (const index of [0, 1, 4]) {
    const stopped = servers[index];
    stopped.freeze();
    const key = `stopped:${index}`;
    await live(on, key);
    const held = await acquireLock(on, key, { ttl: 30 });
    await withLock(on, `${key}:with`, () => {}, { fencing: true });
    await held.release();
    // A call that waited for the paused server would never have got here.
    stopped.thaw();
    // By the time of this reply, the server has run the commands that it got while paused.
    await stopped.command("PING");
    await world.untilOn(key, 0);
    await world.untilOn(`${key}:with`, 0);
  }
});

test("a lock survives when a minority of the servers lose their data", async () => {
  await using world = await World.open(PATIENT);
  const { servers, on } = world;
  const other = await world.quorum();
  const lock = await acquireLock(on, "k", { ttl: 30 });
  await world.untilOn("k", 5);
  for (const { command } of servers.slice(1, 3)) await command("FLUSHALL");
  const refused = await acquireLock(other, "k", { throwOnFail: false });
  assertStrictEquals(refused, null);
  await world.untilOn("k", 3);
  await lock.extend();
  await world.untilOn("k", 5);
  for (const { command } of servers.slice(0, 2)) await command("FLUSHALL");
  lock.assertHeld();
  assertEquals(await lock.release(), true);
  await world.untilOn("k", 0);
});

test("a lost reply leaves no key behind", async () => {
  await using world = await World.open(PATIENT);
  const { servers } = world;
  for (const kind of clients.filter(({ name }) => name !== "minimal")) {
    const wire = await startProxy(servers[0].port);
    const far = await kind.open(wire.url);
    const near = await Promise.all(
      servers.slice(1, 3).map(({ url }) => clients[0].open(url)),
    );
    const on = redlock([far, ...near].map(({ client }) => client), PATIENT);
    const key = `lost:${kind.name}`;
    const dropped = wire.dropRepliesAfter(key);
    const lock = await acquireLock(on, key, { ttl: 30 });
    await dropped;
    lock.assertHeld();
    assertEquals(await lock.release(), true);
    await world.untilOn(key, 0);
    // Some clients don't report that they were closed, so finish the clean-ups first. The reply to
    // inspectLock() arrives after the reply to the last clean-up.
    await until("the clean-ups have finished", async () => {
      await inspectLock(far.client, key);
      return timersLeft() === 0;
    });
    for (const { close } of [far, ...near]) await close();
    await wire.stop();
  }
  await timersEnd();
});

test("only the owner can raise a fence, which keeps all its digits and lasts for a day", async () => {
  await using server = await startRedis();
  for (const kind of clients) {
    await using opened = await kind.open(server.url);
    const on = resolveBackend(opened.client, allFeatures);
    const claim = { key: "k", owner: "o", ttlMs: 20_000 };
    assertEquals(await on.raiseFence!(claim, 7), "absent");
    await on.tryAcquire(claim);
    assertEquals(await on.raiseFence!({ ...claim, owner: "p" }, 7), "taken");
    assertEquals(await server.command("EXISTS", "{k}:fence"), 0);
    const great = 2 ** 53 - 1;
    for (const token of [great - 1, great, 5]) {
      assertEquals(await on.raiseFence!(claim, token), "done");
    }
    assertEquals(await server.command("GET", "{k}:fence"), String(great));
    const leftMs = Number(await server.command("PTTL", "{k}:fence"));
    assert(leftMs > DAY_MS - 60_000 && leftMs <= DAY_MS);
    await server.command("FLUSHALL");
    await server.command("LPUSH", "k", "no lock");
    const error = await assertRejects(
      () => on.raiseFence!(claim, 7),
      LockBackendError,
    );
    assertEquals(error.reply, "WRONGTYPE");
    await server.command("FLUSHALL");
  }
});

test(
  "a contended lock has one holder while servers pause and restart",
  async () => {
    // A server that restarted without its data would lose its vote for the holder.
    const keeping = ["--appendonly", "yes", "--appendfsync", "always"];
    await using world = await World.open({}, keeping);
    const { servers } = world;
    const quorums = await Promise.all([1, 2, 3].map(() => world.quorum()));
    let inside = 0;
    let crowded = 0;
    let done = 0;
    let last = 0;
    let fallen = 0;
    const rounds = 6;
    const faults = [
      () => servers[1].freeze(),
      () => servers[1].thaw(),
      () => servers[3].kill(),
      () => servers[3].restart(),
    ];
    const work = async (on: Backend) => {
      for (let round = 0; round < rounds; round++) {
        await withLock(on, "k", async (lock) => {
          if (++inside !== 1) crowded++;
          if (lock.fencingToken! <= last) fallen++;
          last = lock.fencingToken!;
          if (done++ % 6 === 5) await faults.shift()?.();
          await new Promise((go) => setTimeout(go, 1));
          lock.assertHeld();
          inside--;
        }, { ttl: 30, waitMs: 25_000, fencing: true });
      }
    };
    const workers = quorums.flatMap((on) => [work(on), work(on)]);
    await Promise.all(workers);
    assertEquals([crowded, fallen, done], [0, 0, workers.length * rounds]);
    assertEquals(faults.length, 0);
    assertFalse(world.events.some(({ type }) => type === "lost"));
    await world.untilOn("k", 0);
  },
);
