/**
 * Notifications: a release notifies the next waiter, which therefore rarely polls. The waiters
 * here use a fake clock, so they can only poll when a test advances it.
 */
import { assert, assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import { acquireLock, type DistributedLock, redis } from "@dreamer/utils/lock";
import { runCases, useStores } from "../contracts/stores.ts";
import { PATIENT } from "../contracts/wait_suite.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { withClock } from "../../support/time/with_clock.ts";
import * as cases from "../contracts/cases/notifications.ts";

const stores = useStores();
runCases(stores, cases);

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

for (const { name, way, connect, waitWorld } of stores) {
  if (way !== "notified") continue;
  test(`${name}: a waiter gets a released lock without polling`, async () => {
    await using world = await waitWorld();
    await using it = await connect();
    const key = `notified:${name}`;
    const holder = await acquireLock(world.here.on, key, { ttl: 600 });
    const waiting = acquireLock(
      withClock(it.on, new FakeClock()),
      key,
      PATIENT,
    );
    await world.untilQueued(key, 1);
    await holder.release();
    assertEquals(await (await waiting).release(), true);
  }, STAYS_SUBSCRIBED);
}

/** Starts a Redis server with a holder and a waiter. */
async function waitFor(key: string) {
  const server = await startRedis();
  // Only the notifications go through the proxy.
  const wire = await startProxy(server.port);
  const client = new Redis(server.url);
  const { duplicate } = client;
  client.on("error", () => {});
  client.duplicate = (overrides) =>
    duplicate.call(client, { ...overrides, port: wire.port });
  const clock = new FakeClock();
  const on = withClock(redis(client), clock);
  const other = new Redis(server.url);
  const holder = await acquireLock(other, key, { ttl: 600 });
  let lock: DistributedLock | undefined;
  void acquireLock(on, key, { ttl: 600, waitMs: Infinity })
    .then((it) => lock = it, () => {});
  await untilNotifiable(server, key, 1);
  return {
    server,
    wire,
    holder,
    got: () => lock,
    /** Advances the clock, and waits for the replies to any polls. */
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
      await server.stop();
    },
  };
}

test(
  "Redis: a lost notification delays the waiter by at most 1.5 seconds",
  async () => {
    await using it = await waitFor("lost");
    const lost = it.wire.loseNext();
    await it.holder.release();
    await lost;
    for (let ms = 0; !it.got(); ms += 100) {
      assert(ms <= 1_500, "nobody asks");
      await it.pass(100);
    }
  },
  STAYS_SUBSCRIBED,
);

test("Redis: a subscribed waiter polls at most once a second", async () => {
  await using it = await waitFor("idle");
  await it.server.command("CONFIG", "RESETSTAT");
  for (let seconds = 0; seconds < 60; seconds++) await it.pass(1_000);
  const stats = String(await it.server.command("INFO", "commandstats"));
  const calls = [...stats.matchAll(/cmdstat_eval(?:sha)?:calls=(\d+)/g)];
  const polls = calls.reduce((sum, [, count]) => sum + Number(count), 0);
  assert(polls > 0 && polls <= 60, `it asked ${polls} times in 60 s`);
  assertEquals(it.got(), undefined);
  await it.holder.release();
  await until("it is notified", it.got);
}, STAYS_SUBSCRIBED);
