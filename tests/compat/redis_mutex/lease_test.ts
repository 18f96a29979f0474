/** Extension, renewal, expiry and loss of the locks of a `RedisMutex`. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertGreater,
  assertLess,
  assertRejects,
} from "@std/assert";

import { inspectLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import {
  LockedError,
  LockError,
  LockLostError,
  RedisMutex,
} from "@dreamer/utils/lock/redis-mutex";
import { FakeClock } from "../../support/fake_clock.ts";
import { startProxy } from "../../support/proxy.ts";
import { startRedis } from "../../support/redis_server.ts";
import { until } from "../../support/until.ts";
import { sleep } from "../worlds.ts";
import {
  both,
  newName,
  NO_RETRIES,
  PATIENT,
  queued,
  server,
  test,
  useServer,
} from "./set_up.ts";

useServer();

both("extend() restarts the lease", async ({ mutex, on }) => {
  const lock = mutex({ lockPrefix: "p", lockTimeout: 1_000 });
  await lock.checkLock("a");
  const held = await lock.lock("a");
  await sleep(500);
  const extended = await held.extend();
  assertGreater(extended.expiration, held.expiration + 300);
  const { remainingMs = 0 } = await inspectLock(on, "p:lock-a");
  assertGreater(remainingMs, 500);
  await extended.unlock();
});

both("extend() acquires an expired lock again if it is free", async (world) => {
  const lock = world.mutex({ lockTimeout: 200, retryOptions: NO_RETRIES });
  await lock.checkLock("a"); // Connect before the short lease starts.
  const held = await lock.lock("a");
  await until(
    "the lock has expired",
    () => lock.checkLock("a").then(() => true, () => false),
  );
  const again = await held.extend();
  assertGreater(again.expiration, held.expiration);
  await assertRejects(() => lock.lock("a"), LockedError);
  await held.unlock(); // The earlier result of lock() releases the new hold too.
  await lock.checkLock("a");
});

both("extend() throws if someone else has the lock", async (world) => {
  const lock = world.mutex({ lockTimeout: 200, retryOptions: PATIENT });
  await lock.checkLock("a");
  const held = await lock.lock(["a", "b"]);
  const rival = await lock.lock("a", { lockTimeout: 10_000 });
  const error = await assertRejects(() => held.extend(), LockError);
  assertEquals(error.name, "LOCKED");
  await lock.checkLock("b");
  await held.unlock();
  await assertRejects(() => lock.checkLock("a"), LockedError);
  await rival.unlock();
});

both(
  "extend() after unlock() throws, and acquires nothing",
  async (world) => {
    const lock = world.mutex({ lockTimeout: 500 });
    const unlocked = await lock.lock("a");
    await unlocked.unlock();
    await assertRejects(() => unlocked.extend(), LockError, "unlocked");
    const expired = await lock.lock("a");
    await until(
      "the lock has expired",
      () => lock.checkLock("a").then(() => true, () => false),
    );
    const again = expired.extend();
    await expired.unlock();
    await again;
    await assertRejects(
      () => expired.extend(),
      LockError,
      "unlocked",
    );
    await lock.checkLock("a");
  },
);

both("withLock() keeps its lock for longer than lockTimeout", async (world) => {
  const lock = world.mutex({
    lockTimeout: 1_000,
    automaticExtensionThreshold: 600,
  });
  await lock.checkLock(["a", "b"]);
  await lock.withLock(["a", "b"], async (signal) => {
    for (const end = performance.now() + 1_500; performance.now() < end;) {
      await assertRejects(
        () => lock.lock("a", { retryOptions: NO_RETRIES }),
        LockedError,
      );
      await sleep(10);
    }
    assertFalse(signal.aborted);
  });
  await lock.checkLock(["a", "b"]);
});

test("withLock() renews when only automaticExtensionThreshold remains", async () => {
  const clock = new FakeClock();
  const client = memory({ clock });
  const mutex = new RedisMutex({
    client,
    lockPrefix: "p",
    lockTimeout: 10_000,
    automaticExtensionThreshold: 9_000,
  });
  for (const ms of [undefined, 8_000]) {
    await mutex.withLock("a", async () => {
      await clock.advance(ms === undefined ? 1_100 : 2_100);
      const { remainingMs } = await inspectLock(client, "p:lock-a");
      assertEquals(remainingMs, 9_900);
    }, { automaticExtensionThreshold: ms });
  }
});

test("withLock() renews a few times per lockTimeout, and stops when fn returns", async () => {
  await using proxy = await startProxy(server.port);
  const client = { port: proxy.port };
  await using lock = new RedisMutex({
    client,
    lockTimeout: 1_200,
    automaticExtensionThreshold: 1_000,
  });
  await lock.checkLock("a");
  await lock.withLock(newName(), () => sleep(2_500));
  // If a renewal crosses the release, its reply triggers a request that records the start of the
  // hold. Nobody awaits that request, so a round trip lets it arrive before the count.
  await lock.checkLock("a");
  const sent = proxy.requests.length;
  // This allows for the handshake, the scripts and a dozen renewals.
  assertLess(sent, 40);
  await sleep(1_200);
  assertEquals(proxy.requests.length, sent);
});

both(
  "a late or repeated unlock() never releases another holder's lock",
  async (world) => {
    for (const fifo of [false, true]) {
      const lock = world.mutex({
        lockTimeout: 200,
        retryOptions: PATIENT,
        fifo,
      });
      await lock.checkLock("a");
      const late = await lock.lock("a");
      const rival = await lock.lock("a", { lockTimeout: 10_000 });
      await late.unlock();
      await late.unlock();
      await assertRejects(() => lock.checkLock("a"), LockedError);
      await rival.unlock();
      await lock.checkLock("a");
    }
  },
);

test("an outage during withLock() aborts the signal, and rejects once fn has finished", async () => {
  await using own = await startRedis();
  const client = { port: own.port, maxRetriesPerRequest: 0 };
  await using lock = new RedisMutex({ client, lockTimeout: 300 });
  await lock.checkLock("a");
  let isDone = false;
  await assertRejects(() =>
    lock.withLock("a", async (signal) => {
      await own.kill();
      await new Promise((go) => signal.addEventListener("abort", go));
      isDone = true;
    }), LockLostError);
  assert(isDone);
});

test("every key has an expiry, and none is left after unlock()", async () => {
  await using own = await startRedis();
  await using lock = new RedisMutex({
    client: own.url,
    lockPrefix: "p",
    fifo: true,
  });
  const held = await lock.lock(["a", "b"]);
  const next = lock.lock("a");
  await queued("p:lock-a", 1, own);
  const keys = await own.command("KEYS", "*") as string[];
  assertGreater(keys.length, 2);
  for (const key of keys) {
    assertGreater(Number(await own.command("PTTL", key)), 0, key);
  }
  await held.unlock();
  await (await next).unlock();
  assertEquals(await own.command("KEYS", "*"), []);
});

test("withLock() aborts its signal after a loss, and rejects", async () => {
  const on = memory();
  const lock = new RedisMutex({
    client: on,
    lockTimeout: 200,
    lockPrefix: "p",
  });
  const names: unknown[] = [];
  const error = await assertRejects(() =>
    lock.withLock("a", async (signal) => {
      await on.forceRelease!("p:lock-a");
      await new Promise((go) => signal.addEventListener("abort", go));
      names.push((signal.reason as Error).name);
    }), LockLostError);
  assertEquals(error.reason, "deleted");
  assertEquals(names, ["LockLostError"]);
});
