/** Extension, renewal, expiry and loss of the locks of a `RedisMutex`. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertGreater,
  assertLess,
  assertRejects,
} from "@std/assert";
import { Redis } from "ioredis";

import { forceRelease, inspectLock, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import {
  LockedError,
  LockError,
  LockLostError,
  RedisMutex,
} from "@dreamer/utils/lock/redis-mutex";
import { aborted } from "../../../support/aborted.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { startProxy } from "../../../support/network/proxy.ts";
import { startRedis } from "../../../support/redis/server.ts";
import { sleep } from "../../../support/time/sleep.ts";
import { assertLease, onClock } from "../worlds.ts";
import {
  both,
  newName,
  NO_RETRIES,
  type Options,
  PATIENT,
  queued,
  server,
  test,
  useServer,
  type World,
} from "./set_up.ts";

useServer();

/** Creates a mutex whose leases end when the test calls `expire()`, and not before. */
function withExpiry({ mutex, on }: World, options: Options = {}) {
  const clock = new FakeClock();
  const client = onClock(on, clock);
  const lockTimeout = 60_000;
  return {
    lock: mutex({ client, lockPrefix: "p", lockTimeout, ...options }),
    async expire(...names: string[]): Promise<void> {
      await clock.advance(lockTimeout);
      for (const name of names) await forceRelease(on, `p:lock-${name}`);
    },
  };
}

both("extend() restarts the lease", async ({ mutex, on }) => {
  const lock = mutex({ lockPrefix: "p", lockTimeout: 60_000 });
  const held = await lock.lock("a");
  await sleep(500);
  const since = performance.now();
  const extended = await held.extend();
  assertGreater(extended.expiration, held.expiration + 300);
  await assertLease(on, "p:lock-a", 60_000, since);
  await extended.unlock();
});

both("extend() acquires an expired lock again if it is free", async (world) => {
  const { lock, expire } = withExpiry(world, { retryOptions: NO_RETRIES });
  const held = await lock.lock("a");
  await expire("a");
  await sleep(5); // `expiration` is in real time.
  const again = await held.extend();
  assertGreater(again.expiration, held.expiration);
  await assertRejects(() => lock.lock("a"), LockedError);
  await held.unlock(); // The earlier result of lock() releases the new hold too.
  await lock.checkLock("a");
});

both("extend() throws if someone else has the lock", async (world) => {
  const { lock, expire } = withExpiry(world, { retryOptions: PATIENT });
  const held = await lock.lock(["a", "b"]);
  await expire("a", "b");
  const rival = await lock.lock("a");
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
    const { lock, expire } = withExpiry(world);
    const unlocked = await lock.lock("a");
    await unlocked.unlock();
    await assertRejects(() => unlocked.extend(), LockError, "unlocked");
    const expired = await lock.lock("a");
    await expire("a");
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
  const clock = new FakeClock();
  const lock = world.mutex({
    client: onClock(world.on, clock),
    lockTimeout: 30_000,
    automaticExtensionThreshold: 18_000,
  });
  await lock.withLock(["a", "b"], async (signal) => {
    while (clock.now() < 45_000) {
      await assertRejects(
        () => lock.lock("a", { retryOptions: NO_RETRIES }),
        LockedError,
      );
      await clock.advance(1_000);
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
  const client = new Redis(proxy.url);
  const clock = new FakeClock();
  const lock = new RedisMutex({
    client: onClock(client, clock),
    lockTimeout: 12_000,
    automaticExtensionThreshold: 10_000,
  });
  /** Advances the clock in small steps, and lets the server reply after each. */
  const pass = async (ms: number) => {
    for (let passedMs = 0; passedMs < ms; passedMs += 250) {
      await clock.advance(250);
      await client.ping();
    }
  };
  const count = () =>
    proxy.requests.filter(([command]) => command !== "ping").length;
  try {
    await lock.withLock(newName(), () => pass(25_000));
    // If a renewal crosses the release, its reply triggers a request that records the start of the
    // hold. Nobody awaits that request, so a round trip lets it arrive before the count.
    await lock.checkLock("a");
    const sent = count();
    // This allows for the handshake, the scripts and a dozen renewals.
    assertLess(sent, 40);
    await pass(12_000);
    assertEquals(count(), sent);
  } finally {
    client.disconnect();
  }
});

both(
  "a late or repeated unlock() never releases another holder's lock",
  async (world) => {
    for (const fifo of [false, true]) {
      const { lock, expire } = withExpiry(world, {
        retryOptions: PATIENT,
        fifo,
      });
      const late = await lock.lock("a");
      await expire("a");
      const rival = await lock.lock("a");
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
  const client = new Redis(own.url, { maxRetriesPerRequest: 0 });
  client.on("error", () => {});
  const clock = new FakeClock();
  const lock = new RedisMutex({
    client: onClock(client, clock),
    lockTimeout: 300,
  });
  let isDone = false;
  await assertRejects(() =>
    lock.withLock("a", async (signal) => {
      await own.kill();
      await clock.advance(300);
      await aborted(signal);
      isDone = true;
    }), LockLostError).finally(() => client.disconnect());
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
    // The key of the poll times may be gone by now, because the waiter has subscribed.
    assert(await own.command("PTTL", key) !== -1, key);
  }
  await held.unlock();
  await (await next).unlock();
  assertEquals(await own.command("KEYS", "*"), []);
});

test("withLock() aborts its signal after a loss, and rejects", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = new RedisMutex({
    client: on,
    lockTimeout: 200,
    lockPrefix: "p",
  });
  const names: unknown[] = [];
  const error = await assertRejects(() =>
    lock.withLock("a", async (signal) => {
      await on.forceRelease!("p:lock-a");
      await clock.advance(200);
      await aborted(signal);
      names.push((signal.reason as Error).name);
    }), LockLostError);
  assertEquals(error.reason, "deleted");
  assertEquals(names, ["LockLostError"]);
});

test("the error for a lease that was too short names lockTimeout instead of ttl", async () => {
  const clock = new FakeClock();
  const client = memory({ clock });
  const mutex = new RedisMutex({ client });
  const block = () => clock.stall(60_000);
  const blockAndCheck = (signal: AbortSignal) => {
    block();
    signal.throwIfAborted();
  };
  const calls = [
    () => mutex.withLock(newName(), block),
    () => mutex.withLock(newName(), blockAndCheck),
    () => mutex.once(newName(), block, { keepMs: 0 }),
  ];
  for (const call of calls) {
    const error = await assertRejects(call, LockLostError, "raise lockTimeout");
    assertFalse(error.stack!.includes("raise ttl"));
  }
  // A lock of the main API inside the function does have a ttl.
  const inner = () => withLock(client, "inner", block, { ttl: 10 });
  await assertRejects(
    () => mutex.withLock(newName(), inner, { lockTimeout: 600_000 }),
    LockLostError,
    "raise ttl",
  );
});
