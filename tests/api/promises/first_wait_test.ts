/** Order: a waiter has its position in the queue while its process is still subscribing. */
import { assert, assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import { acquireLock, redis, withLock } from "@dreamer/utils/lock";
import { Subscription } from "../../../src/backends/shared/subscription.ts";
import type {
  QueueListener,
  ServerQueue,
} from "../../../src/core/backend/server_queue.ts";
import { PATIENT } from "../contracts/wait_suite.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { until } from "../../support/time/until.ts";
import { withClock } from "../../support/time/with_clock.ts";

const server = useRedis();

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

/** Opens a client whose subscription stays closed until the test calls `subscribe()`. */
function slowToSubscribe() {
  const client = new Redis(server.url);
  const other = new Redis(server.url);
  const on = redis(client);
  const queue = on.queue;
  assert(queue instanceof Subscription);
  const { subscribe } = queue;
  const wanted = Promise.withResolvers<QueueListener>();
  queue.subscribe = wanted.resolve;
  return {
    client,
    other,
    on,
    subscribe: async () => subscribe.call(queue, await wanted.promise),
    lineOf: (key: string) => other.zrange(`{${key}}:line`, "0", "-1"),
    [Symbol.dispose]() {
      client.disconnect();
      other.disconnect();
    },
  };
}

test(
  "a newcomer can't take the lock of a waiter that hasn't subscribed yet",
  async () => {
    using it = slowToSubscribe();
    const clock = new FakeClock();
    const holder = await acquireLock(it.other, "newcomer", { ttl: 600 });
    const waiting = acquireLock(withClock(it.on, clock), "newcomer", PATIENT);
    await until(
      "it is queued",
      async () => (await it.lineOf("newcomer")).length,
    );
    await holder.release();
    const options = { throwOnFail: false } as const;
    assertEquals(await acquireLock(it.other, "newcomer", options), null);
    // The fake clock allows no poll, so the switch to notifications finds the grant.
    await it.subscribe();
    await using _ = await waiting;
    assert(await it.other.pttl("newcomer") > 2_000, "it has a short lease");
  },
  STAYS_SUBSCRIBED,
);

test(
  "a waiter keeps its position when its process has subscribed",
  async () => {
    using it = slowToSubscribe();
    const served: string[] = [];
    const holder = await acquireLock(it.other, "position", { ttl: 600 });
    const calls = [];
    for (
      const [name, on] of [["first", it.on], ["second", it.other]] as const
    ) {
      calls.push(withLock(on, "position", () => served.push(name), PATIENT));
      const isQueued = async () =>
        (await it.lineOf("position")).length === calls.length;
      await until(`the ${name} is queued`, isQueued);
    }
    await it.subscribe();
    await untilNotifiable(server, "position", 2);
    await holder.release();
    await Promise.all(calls);
    assertEquals(served, ["first", "second"]);
  },
  STAYS_SUBSCRIBED,
);

test(
  "the switch to notifications doesn't add the key to the index of long waits",
  async () => {
    using it = slowToSubscribe();
    const holder = await acquireLock(it.other, "index", { ttl: 600 });
    const on = withClock(it.on, new FakeClock());
    const waiting = acquireLock(on, "index", PATIENT);
    await until("it is queued", async () => (await it.lineOf("index")).length);
    await it.subscribe();
    await untilNotifiable(server, "index", 1);
    await holder.release();
    await (await waiting).release();
    assertEquals(await it.other.zscore("lock:inbox:queues", "index"), null);
  },
  STAYS_SUBSCRIBED,
);

for (const outcome of ["opens", "fails"]) {
  test(
    `a burst of waiters joins the queue in order once the subscription ${outcome}`,
    async () => {
      using it = slowToSubscribe();
      const queue = it.on.queue as Subscription & ServerQueue;
      queue.subscribe = Subscription.prototype.subscribe;
      if (outcome === "fails") {
        it.client.duplicate = () => {
          throw new Error("no connection");
        };
      }
      const { enqueue } = queue;
      let earlyCount = 0;
      queue.enqueue = (requests) => {
        if (queue.listener === undefined || queue.isConnecting) {
          earlyCount += requests.length;
        }
        return enqueue.call(queue, requests);
      };
      const key = `burst:${outcome}`;
      const holder = await acquireLock(it.other, key, { ttl: 600 });
      // The fake clock allows no poll, so nothing but the subscription can send the requests.
      const on = withClock(it.on, new FakeClock());
      const numbers = Array.from({ length: 40 }, (_, i) => `${i}`);
      const stop = new AbortController();
      const calls = numbers.map((label) =>
        acquireLock(on, key, { ...PATIENT, label, signal: stop.signal })
      );
      const labels = async () =>
        (await it.lineOf(key)).map((member) => member.split(":")[1]);
      await until("all are queued", async () => (await labels()).length === 40);
      assertEquals([await labels(), earlyCount], [numbers, 0]);
      stop.abort();
      await Promise.allSettled(calls);
      await holder.release();
    },
    STAYS_SUBSCRIBED,
  );
}
