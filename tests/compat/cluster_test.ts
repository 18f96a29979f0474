/** The APIs of other libraries work through a Cluster client. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import { inspectLock } from "@dreamer/utils/lock";
import { LockedError, RedisMutex } from "@dreamer/utils/lock/redis-mutex";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Debounce, Lock } from "@dreamer/utils/lock/upstash";
import { clusterClients } from "../support/cluster_clients.ts";
import { type RedisCluster, startCluster } from "../support/redis_cluster.ts";
import { after, before, test, timersEnd } from "../support/test.ts";
import { until } from "../support/until.ts";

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
        const [lock, other] = [here, there].map(({ client }) =>
          new Lock({ id: `upstash ${name}`, redis: client, lease: 10_000 })
        );
        assertEquals(await lock.acquire(), true);
        assertEquals(await other.acquire({ retry: { attempts: 1 } }), false);
        assertEquals(await lock.extend(50_000), true);
        const { remainingMs } = await inspectLock(
          here.client,
          `upstash ${name}`,
        );
        assert(remainingMs! > 10_000, `${remainingMs}`);
        assertEquals(await lock.release(), true);
        assertEquals(await other.getStatus(), "FREE");
      },
    ],
    [
      `${name}: a Debounce runs only the last call of two instances`,
      async () => {
        await using here = await open(cluster.urls);
        await using there = await open(cluster.urls);
        const id = `debounce ${name}`;
        // A client connects to a master when it first uses a key there. Connect now, so that no
        // call is delayed by that.
        for (const { client } of [here, there]) await inspectLock(client, id);
        const ran: number[] = [];
        const [one, two] = [here, there].map(({ client }) =>
          new Debounce({
            id,
            redis: client,
            wait: 3_000,
            callback: (nth: number) => void ran.push(nth),
          })
        );
        const calls: Promise<void>[] = [];
        // The calls use two connections, so wait until each has joined before making the next.
        const burst = `{${id}}:burst`;
        const lastToJoin = () =>
          cluster.commandFor(burst, "HGET", burst, "last");
        for (const nth of [0, 1, 2, 3]) {
          const before = await lastToJoin();
          calls.push((nth % 2 ? one : two).call(nth));
          await until(
            "the call has joined",
            async () => await lastToJoin() !== before,
          );
        }
        await Promise.all(calls);
        assertEquals(ran, [3]);
      },
    ],
    [`${name}: a Redlock locks keys in several slots`, async () => {
      await using here = await open(cluster.urls);
      await using there = await open(cluster.urls);
      const keys = keysOf(`redlock ${name}`);
      const lock = new Redlock([here.client]);
      const other = new Redlock([there.client], { maxRetryAttempts: 0 });
      const held = await lock.acquire(keys, 8_000);
      assert(held?.isValid);
      assertEquals(await other.acquire(keys[1], 8_000), null);
      assert(await held.extend(9_000));
      assert(await held.release());
      assertEquals(await other.withLock(keys, 8_000, () => "done"), "done");
    }],
    [`${name}: a RedisMutex locks resources in several slots`, async () => {
      await using here = await open(cluster.urls);
      await using there = await open(cluster.urls);
      const names = keysOf(`mutex ${name}`);
      const [mutex, other] = [here, there].map(({ client }) =>
        new RedisMutex({ client, retryOptions: { retries: 0 } })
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
