/** Each count under "Round trips" in docs/benchmarks.md is what a proxy sees on a real server. */
import { assert, assertEquals, assertFalse, assertRejects } from "@std/assert";
import { Redis } from "ioredis";
import { readFileSync } from "node:fs";
import { Mutex } from "redis-semaphore";

import {
  acquireLock,
  type Backend,
  type DistributedLock,
  LockNotAcquiredError,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { systemClock } from "../../../src/core/util/clock.ts";
import { type Store, useStores } from "../../api/contracts/stores.ts";
import { PATIENT } from "../../api/contracts/wait_suite.ts";
import { allClients } from "../../support/redis/clients.ts";
import { neverCalled } from "../../support/errors.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { pgKind, postgresJs } from "../../support/postgres/clients.ts";
import {
  countRoundTrips,
  type RoundTripCounter,
} from "../../support/network/round_trips.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const [onRedis, onPg, onPostgresJs] = useStores(
  allClients.filter(({ name }) => name === "ioredis"),
  [pgKind, postgresJs],
);

/** A client behind its own proxy. */
interface Client {
  readonly on: Backend;
  readonly wire: RoundTripCounter;
}

interface Scene {
  readonly here: Client;
  readonly there: Client;
  readonly key: string;
}

/** Resolves to the numbers in one cell of the table. */
type Scenario = (scene: Scene) => Promise<number[]>;

/** Counts the round trips until `call` resolves. */
async function during(
  wire: RoundTripCounter,
  call: () => Promise<unknown>,
): Promise<number[]> {
  const start = wire.count;
  await call();
  return [wire.count - start];
}

/** Counts the round trips before and after the function that `call` runs. */
async function around(
  wire: RoundTripCounter,
  call: (fn: () => number) => Promise<number>,
): Promise<number[]> {
  const start = wire.count;
  const middle = await call(() => wire.count);
  return [middle - start, wire.count - middle];
}

/** Asserts that an attempt is refused, and that it learns when to retry. */
async function assertRefused({ on }: Client, key: string): Promise<void> {
  const attempt = () => acquireLock(on, key);
  const { retryAfterMs } = await assertRejects(attempt, LockNotAcquiredError);
  assert(retryAfterMs! > 0);
}

/** Queues `waiter`, and counts the round trips of both clients from the release to its grant. */
async function passOn(
  { here, there, key }: Scene,
  held: DistributedLock,
  waiter: Client,
) {
  const total = () => here.wire.count + there.wire.count;
  const queue = waiter.on.queue!;
  const { enqueue } = queue;
  const notifiableReply = Promise.withResolvers();
  queue.enqueue = (requests) => {
    const replies = enqueue.call(queue, requests);
    if (queue.isSubscribed) notifiableReply.resolve(replies);
    return replies;
  };
  // The lease is long, because a waiter confirms its grant if an eighth of it may have passed.
  const granted = acquireLock(waiter.on, key, { ...PATIENT, ttl: 600 });
  await notifiableReply.promise;
  await until("the waiter has its reply", () => !waiter.wire.isAwaitingReply);
  const start = total();
  const [end] = await Promise.all([granted.then(total), held.release()]);
  return { lock: await granted, count: end - start };
}

const SCENARIOS: Record<string, Scenario> = {
  "A free lock": ({ here, key }) =>
    around(here.wire, (fn) => withLock(here.on, key, fn, PATIENT)),

  async "A refusal"({ here, there, key }) {
    await using _ = await acquireLock(there.on, key);
    return await during(here.wire, () => assertRefused(here, key));
  },

  async "The same, soon after another refusal"({ here, there, key }) {
    await using _ = await acquireLock(there.on, key);
    await assertRefused(here, key);
    await withLock(here.on, newKey(), () => {});
    return await during(here.wire, () => assertRefused(here, key));
  },

  async "Passing a lock to a waiter"(scene) {
    const { here, there, key } = scene;
    const next = await passOn(scene, await acquireLock(here.on, key), there);
    await next.lock.release();
    return [next.count];
  },

  async "The same, if the holder had waited too"(scene) {
    const { here, there, key } = scene;
    const second = await passOn(scene, await acquireLock(here.on, key), there);
    const third = await passOn(scene, second.lock, here);
    await third.lock.release();
    return [third.count];
  },

  async "A first wait, behind a short hold"({ here, there, key }) {
    const held = await acquireLock(there.on, key);
    here.wire.beforeNextReply(() => held.release());
    const [before] = await around(
      here.wire,
      (fn) => withLock(here.on, key, fn, PATIENT),
    );
    return [before];
  },

  "`once()` runs its function": ({ here, key }) =>
    around(here.wire, (fn) => once(here.on, key, fn, { keep: 60 })),

  async "`once()` finds a result"({ here, there, key }) {
    await once(there.on, key, () => "result", { keep: 60 });
    return await during(
      here.wire,
      () => once(here.on, key, neverCalled, { keep: 60 }),
    );
  },
};

/**
 * Holds back the library's timers, so that a slow machine adds no polls or background statements.
 * Time itself has to pass, because a waiter checks a notification's timestamp against its clock.
 */
function stopTimers(): AsyncDisposable {
  const { setTimer } = systemClock;
  const clock = new FakeClock();
  systemClock.setTimer = clock.setTimer.bind(clock);
  return {
    async [Symbol.asyncDispose]() {
      // A subscription closes only after it has been idle for a while.
      await clock.advance(10_000);
      systemClock.setTimer = setTimer;
    },
  };
}

let serial = 0;
const newKey = () => `trips:${++serial}`;

/** Runs a scenario with new clients that have already used a lock, but have never waited. */
async function run(store: Store, scenario: Scenario): Promise<number[]> {
  await using opened = new AsyncDisposableStack();
  opened.use(stopTimers());
  const open = async (): Promise<Client> => {
    const wire = opened.use(await countRoundTrips(store.url));
    const { on } = opened.use(await store.connect(wire.url));
    await withLock(on, newKey(), () => {});
    return { on, wire };
  };
  return await scenario({
    here: await open(),
    there: await open(),
    key: newKey(),
  });
}

const [, section] = readFileSync(
  new URL("../../../docs/benchmarks.md", import.meta.url),
  "utf8",
).split("## Round trips\n");
const [head, , ...rows] = section.split("\n## ")[0].match(/^\|.*\|$/gm)!
  .map((line) => line.split("|").slice(1, -1).map((cell) => cell.trim()));

test("the table of round trips has exactly the tested rows and columns", () => {
  assertEquals(head.slice(1), ["Redis (ioredis)", "PostgreSQL (`pg`)"]);
  assertEquals(rows.map(([work]) => work), Object.keys(SCENARIOS));
});

for (const [work, ...cells] of rows) {
  for (const [column, store] of [onRedis, onPg].entries()) {
    test(`${store.name}: "${work}" takes ${cells[column]} round trip(s)`, async () => {
      // The first run makes Redis cache the scripts.
      await run(store, SCENARIOS[work]);
      const counts = await run(store, SCENARIOS[work]);
      assertEquals(counts.join(" + "), cells[column]);
    });
  }
}

test("postgres.js 3 takes two round trips for each statement", async () => {
  assertEquals(await run(onPostgresJs, SCENARIOS["A free lock"]), [2, 2]);
});

test("redis-semaphore takes one round trip for a refusal, and two for a short wait", async () => {
  await using wire = await countRoundTrips(onRedis.url);
  const client = new Redis(wire.url);
  try {
    const options = { lockTimeout: 60_000, refreshInterval: 0 };
    const attempt = (acquireAttemptsLimit: number) =>
      new Mutex(client, "peer", { ...options, acquireAttemptsLimit })
        .tryAcquire();
    assert(await attempt(1));
    const refuse = async () => assertFalse(await attempt(1));
    assertEquals(await during(wire, refuse), [1]);
    wire.beforeNextReply(() => onRedis.expire("mutex:peer"));
    const wait = async () => assert(await attempt(Infinity));
    assertEquals(await during(wire, wait), [2]);
  } finally {
    client.disconnect();
  }
});
