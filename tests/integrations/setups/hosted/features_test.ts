/** Uses what the contracts leave out, on imitations of hosted services that are 40 ms away. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  fencedGet,
  fencedSet,
  listLocks,
  LockNotAcquiredError,
  LockReplicationError,
  withLock,
} from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import {
  forgetIdempotent,
  inspectIdempotent,
  runIdempotent,
} from "@dreamer/utils/lock/idempotency";
import { Redlock } from "@dreamer/utils/lock/redlock";
import { Debounce, Lock } from "@dreamer/utils/lock/upstash";
import {
  type HostedRedis,
  startHosted,
} from "../../../support/redis/hosted.ts";
import { REDIS_CLOUD } from "../../../support/redis/providers.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { clientNamed, onEachService } from "./services.ts";

const KEY = "lock:a";
const QUEUE = "{lock:a}:line";
const PATIENT = { waitMs: 20_000 };

const untilQueued = (server: HostedRedis) =>
  until(
    "it is queued",
    async () => await server.command("EXISTS", QUEUE) === 1,
  );

onEachService(
  "a waiter queues behind another library's short value",
  async (here, _, server) => {
    await server.command("SET", KEY, "1", "PX", 30_000);
    const freeing = untilQueued(server).then(() => server.command("DEL", KEY));
    await Promise.all([withLock(here, KEY, () => {}, PATIENT), freeing]);
  },
);

onEachService(
  "a waiter comes back after its queue is gone",
  async (here, there, server) => {
    const lock = await acquireLock(here, KEY);
    const interrupt = async () => {
      await untilQueued(server);
      await server.command("DEL", QUEUE);
      await untilQueued(server);
      await lock.release();
    };
    await Promise.all([withLock(there, KEY, () => {}, PATIENT), interrupt()]);
  },
);

onEachService(
  "locks that are renewed together keep their age",
  async (here, there, server) => {
    const keys = ["lock:a", "lock:b", "lock:c"];
    const locks = await Promise.all(
      keys.map((key) => acquireLock(here, key, { ttl: 4, autoExtend: true })),
    );
    const countNotes = () =>
      server.command("EXISTS", ...keys.map((key) => `{${key}}:since`));
    await until(
      "all have a note",
      async () => await countNotes() === keys.length,
    );
    const ages: number[] = [];
    for await (const { heldMs } of listLocks(there, "lock:*")) {
      ages.push(heldMs!);
    }
    assertEquals(
      ages.map((ms) => ms > 1_000),
      [true, true, true],
    );
    await Promise.all(locks.map((lock) => lock.release()));
  },
);

onEachService("fencedSet() refuses an older token", async (here, there) => {
  await using lock = await acquireLock(here, KEY, { fencing: true });
  assertEquals(await fencedSet(here, "stock", "1", lock.fencingToken!), true);
  assertEquals(
    await fencedSet(there, "stock", "2", lock.fencingToken! - 1),
    false,
  );
});

onEachService("fencedGet() shuts out an older token", async (here, there) => {
  await using lock = await acquireLock(here, KEY, { fencing: true });
  const token = lock.fencingToken!;
  assertEquals(await fencedGet(here, "seats", token), null);
  assertEquals(await fencedSet(there, "seats", "2", token - 1), false);
  assertEquals(await fencedSet(here, "seats", "1", token, { ttl: 60 }), true);
  assertEquals(await fencedGet(there, "seats", token), "1");
});

onEachService(
  "runIdempotent() replays a result until it is forgotten",
  async (here, there) => {
    const options = { caller: "ann", key: "7f3a" };
    assertEquals(await runIdempotent(here, () => "paid", options), "paid");
    assertEquals(await runIdempotent(there, () => "again", options), "paid");
    const info = await inspectIdempotent(there, options);
    assert("resultId" in info);
    const { resultId } = info;
    assertEquals(await forgetIdempotent(there, { ...options, resultId }), true);
  },
);

onEachService("the APIs of other libraries work", async (here, there) => {
  const lock = new Lock({ id: KEY, redis: here });
  assertEquals(await lock.acquire({ uuid: "mine" }), true);
  assertEquals(await new Lock({ id: KEY, redis: there }).acquire(), false);
  assertEquals(await lock.extend(500), true);
  assertEquals(await lock.release(), true);
  await new Redlock([here]).withLock("lock:b", 10_000, async () => {});
  await new Promise<void>((callback) =>
    new Debounce({ id: "burst", redis: here, wait: 50, callback }).call()
  );
});

onEachService("checkSetup() finds no danger", async (here) => {
  assert((await checkSetup(here)).isSafe);
});

onEachService(
  "several keys are locked all or none",
  async (here, there, server) => {
    const keys = ["lock:a", "lock:b", "lock:c"];
    const holder = await acquireLock(there, "lock:b");
    await assertRejects(() => acquireLock(here, keys), LockNotAcquiredError);
    assertEquals(await server.command("KEYS", "*"), ["lock:b"]);
    await holder.release();
    await withLock(here, keys, async () => {
      assertEquals(await server.command("EXISTS", ...keys), 3);
    });
    assertEquals(await server.command("EXISTS", ...keys), 0);
  },
);

test("behind shards, a client sends only one attempt that names several slots", async () => {
  await using server = await startHosted(REDIS_CLOUD);
  await using it = await clientNamed("ioredis").open(server.url);
  const keys = ["lock:a", "lock:b"];
  for (let i = 0; i < 3; i++) await withLock(it.client, keys, () => {});
  const together = server.proxy.requests
    .filter((words) => keys.every((key) => words.includes(key)));
  assertEquals(together.length, 1);
});

test("behind shards, replicas are asked about each of several keys", async () => {
  await using server = await startHosted(REDIS_CLOUD);
  await using it = await clientNamed("ioredis").open(server.url);
  // This server has no replica, so the request gets through only to find none.
  await assertRejects(
    () => acquireLock(it.client, ["lock:a", "lock:b"], { replicas: 1 }),
    LockReplicationError,
  );
});
