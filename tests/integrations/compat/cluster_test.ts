/** The APIs of other libraries work through a Cluster client. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import { inspectLock } from "@dreamer/utils/lock";
import { LockedError, RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Debounce, Lock } from "@dreamer/utils/lock/upstash";
import { clusterClients } from "../../support/redis/cluster_clients.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import {
  type RedisCluster,
  startCluster,
} from "../../support/redis/cluster.ts";
import { after, before, test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { steadyTime } from "../../support/time/steady_time.ts";
import { onClock } from "./worlds.ts";

let cluster: RedisCluster;
before(async () => void (cluster = await startCluster()));
after(() => cluster.stop());

/** Returns three keys, to spread a lock over several slots. */
const keysOf = (name: string) => ["a", "b", "c"].map((key) => `${name} ${key}`);

test.sideBySide(
  clusterClients.flatMap(({ name, open }) => [
    [
      `${name}: an Upstash Lock is acquired, extended and released`,
      async () => {
        await using here = await open(cluster.urls);
        await using there = await open(cluster.urls);
        await using _ = steadyTime(cluster.masters);
        const [lock, other] = [here, there].map(({ client }) =>
          new Lock({ id: `upstash ${name}`, redis: client, lease: 60_000 })
        );
        assertEquals(await lock.acquire(), true);
        assertEquals(await other.acquire({ retry: { attempts: 1 } }), false);
        assertEquals(await lock.extend(100_000), true);
        const { remainingMs } = await inspectLock(
          here.client,
          `upstash ${name}`,
        );
        assert(remainingMs! > 60_000, `${remainingMs}`);
        assertEquals(await lock.release(), true);
        assertEquals(await other.getStatus(), "FREE");
      },
    ],
    [
      `${name}: a Debounce runs only the last call of two instances`,
      async () => {
        await using here = await open(cluster.urls);
        await using there = await open(cluster.urls);
        await using _ = steadyTime(cluster.masters);
        const id = `debounce ${name}`;
        const wait = 60_000;
        const ran: number[] = [];
        const callback = (nth: number) => void ran.push(nth);
        const instances = [here, there].map(({ client }) => {
          const clock = new FakeClock();
          const redis = onClock(client, clock);
          const debounce = new Debounce({ id, redis, wait, callback });
          return { clock, debounce, calls: [] as Promise<void>[] };
        });
        for (const nth of [0, 1, 2, 3]) {
          const { clock, debounce, calls } = instances[nth % 2];
          calls.push(debounce.call(nth));
          // Until the call has joined, the timeout for its reply is the next timer.
          await until("the call has joined", () => clock.nextInMs === wait);
        }
        // The instance with the last call polls first, so that no call has to poll twice.
        for (const { clock, calls } of instances.reverse()) {
          await clock.advance(wait);
          await Promise.all(calls);
        }
        assertEquals(ran, [3]);
      },
    ],
    [`${name}: a Redlock locks keys in several slots`, async () => {
      await using here = await open(cluster.urls);
      await using there = await open(cluster.urls);
      await using _ = steadyTime(cluster.masters);
      const keys = keysOf(`redlock ${name}`);
      const lock = new Redlock([here.client]);
      const other = new Redlock([there.client], { maxRetryAttempts: 0 });
      const held = await lock.acquire(keys, 60_000);
      assert(held?.isValid);
      assertEquals(await other.acquire(keys[1], 60_000), null);
      assert(await held.extend(90_000));
      assert(await held.release());
      assertEquals(await other.withLock(keys, 60_000, () => "done"), "done");
    }],
    [`${name}: a RedisMutex locks resources in several slots`, async () => {
      await using here = await open(cluster.urls);
      await using there = await open(cluster.urls);
      await using _ = steadyTime(cluster.masters);
      const names = keysOf(`mutex ${name}`);
      const [mutex, other] = [here, there].map(({ client }) =>
        new RedisMutex({
          client,
          lockTimeout: 60_000,
          retryOptions: { retries: 0 },
        })
      );
      const one = await mutex.lock(names[0]);
      await assertRejects(() => other.lock(names), LockedError);
      await other.checkLock(names.slice(1));
      await one.unlock();
      const held = await mutex.lock(names);
      await assertRejects(() => other.lock(names[2]), LockedError);
      await held.extend();
      await held.unlock();
      await other.withLock(names, () => Promise.resolve());
      await other.checkLock(names);
    }],
  ]),
  timersEnd,
);
