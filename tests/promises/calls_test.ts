/**
 * Who waits is called, and hardly asks: on a real server, by a clock that is
 * moved by hand, so that no machine is too slow for it.
 */
import { assert, assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  type Backend,
  type DistributedLock,
  redis,
} from "@dreamer/utils/lock";
import { FakeClock, settle } from "../support/fake_clock.ts";
import { areInLine } from "../support/line.ts";
import { startProxy } from "../support/proxy.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test } from "../support/test.ts";
import { until } from "../support/until.ts";

const LISTENS_ON = { allowTimers: "who waited listens on for a second" };

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

/** One who waits by a clock of its own for what another holds. */
async function waitFor(key: string) {
  // By this wire it hears when its turn comes.
  const wire = await startProxy(server.port);
  const client = new Redis(server.url);
  const { duplicate } = client;
  client.on("error", () => {});
  client.duplicate = (overrides) =>
    duplicate.call(client, { ...overrides, port: wire.port });
  const clock = new FakeClock();
  const on = new Proxy<Backend>(redis(client), {
    get(target, name) {
      if (name === "clock") return clock;
      const member = Reflect.get(target, name, target);
      return typeof member === "function" ? member.bind(target) : member;
    },
  });
  const other = new Redis(server.url);
  const holder = await acquireLock(other, key, { ttl: 600 });
  let lock: DistributedLock | undefined;
  void acquireLock(on, key, { ttl: 600, waitMs: Infinity })
    .then((it) => lock = it, () => {});
  await until(
    "it is in line",
    async () =>
      areInLine(await server.command("ZRANGE", `{${key}}:line`, 0, -1), 1),
  );
  return {
    wire,
    holder,
    got: () => lock,
    /** Lets time go by, and then what was sent meanwhile be answered. */
    async pass(ms: number) {
      await clock.advance(ms);
      await client.ping();
      await settle();
    },
    async [Symbol.asyncDispose]() {
      await lock?.release();
      client.disconnect();
      other.disconnect();
      await wire.stop();
    },
  };
}

test("who waits has the lock with no time gone by", async () => {
  await using it = await waitFor("called");
  await it.holder.release();
  await until("it is called", it.got);
}, LISTENS_ON);

test("a call that is lost costs at most a second and a half", async () => {
  await using it = await waitFor("lost");
  const lost = it.wire.loseNext();
  await it.holder.release();
  await lost;
  for (let ms = 0; !it.got(); ms += 100) {
    assert(ms <= 1_500, "nobody asks");
    await it.pass(100);
  }
}, LISTENS_ON);

test("who can be called asks less than once in a second", async () => {
  await using it = await waitFor("idle");
  await server.command("CONFIG", "RESETSTAT");
  for (let seconds = 0; seconds < 60; seconds++) await it.pass(1_000);
  const stats = String(await server.command("INFO", "commandstats"));
  const calls = [...stats.matchAll(/cmdstat_eval(?:sha)?:calls=(\d+)/g)];
  const asked = calls.reduce((sum, [, count]) => sum + Number(count), 0);
  assert(asked > 0 && asked <= 60, `it asked ${asked} times in 60 s`);
  assertEquals(it.got(), undefined);
  await it.holder.release();
  await until("it is called", it.got);
}, LISTENS_ON);
