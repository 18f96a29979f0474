/** `handOver()` and `DistributedLock.resume()`, which hand a held lock over to another process. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertStringIncludes,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  LockBackendError,
  LockError,
  type LockJSON,
  LockLostError,
  type LockTarget,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { runtimeClients } from "../../support/redis/clients.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { useRedis } from "../../support/servers.ts";
import { test, timersEnd, timersLeft } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const server = useRedis();

const exists = (key: string) => server.command("EXISTS", key);
const leftMs = async (key: string) => Number(await server.command("PTTL", key));

for (const kind of runtimeClients) {
  if (!["ioredis", "redis", "bun"].includes(kind.name)) continue;
  /** Registers a test that gets its own client and key. */
  const it = (
    sentence: string,
    fn: (on: LockTarget, key: string) => Promise<void>,
  ) =>
    test(`${kind.name}: ${sentence}`, async () => {
      await using opened = await kind.open(server.url);
      await fn(opened.client, `resume:${kind.name}:${sentence}`);
    });

  it(
    "after handOver(), a handle neither renews nor releases its lock",
    async (on, key) => {
      await timersEnd();
      const handedOver = await acquireLock(on, key, {
        ttl: 60,
        autoExtend: true,
      });
      assert(timersLeft() > 0, "not about to be renewed");
      handedOver.handOver();
      assertEquals(timersLeft(), 0, "still about to be renewed");
      assertFalse(handedOver.isAcquired());
      assertEquals(await handedOver.release(), false);
      await handedOver[Symbol.asyncDispose]();
      assertEquals(await exists(key), 1, "freed");
      assert(await leftMs(key) > 0, "it never expires");
    },
  );

  it("a lock can be resumed only once", async (on, key) => {
    const lock = await acquireLock(on, key, { ttl: 60, label: "it" });
    const message = JSON.stringify(lock.handOver());
    const outcomes = await Promise.allSettled(
      [1, 2, 3].map(() => DistributedLock.resume(on, message)),
    );
    const resumed = outcomes.flatMap((one) =>
      one.status === "fulfilled" ? [one.value] : [one.reason.reason]
    );
    assertEquals(resumed.filter((one) => one === "taken").length, 2);
    const holder = resumed.find((one) => one !== "taken");
    assertFalse(holder.owner === lock.owner);
    assertEquals((await inspectLock(on, key)).label, "it");
    assertEquals(await holder.release(), true);
  });

  it("a resumed lock gets the label of its new backend", async (on, key) => {
    const client = on as Parameters<typeof redis>[0];
    const lock = await acquireLock(redis(client, { label: "web" }), key);
    const worker = redis(client, { label: "worker" });
    await using _ = await DistributedLock.resume(worker, lock.handOver());
    assertEquals((await inspectLock(on, key)).label, "worker");
  });

  it(
    "a resumed lock keeps its label if its new backend has none",
    async (on, key) => {
      const client = on as Parameters<typeof redis>[0];
      const lock = await acquireLock(redis(client, { label: "billing" }), key);
      await using _ = await DistributedLock.resume(on, lock.handOver());
      assertEquals((await inspectLock(on, key)).label, "billing");
    },
  );

  it(
    "a lock that withLock() has handed over can be resumed after the call",
    async (on, key) => {
      const json = await withLock(on, key, (lock) => lock.handOver());
      const resumed = await DistributedLock.resume(on, json);
      assertEquals(await resumed.release(), true);
    },
  );

  it(
    "resume() reads the remaining lease from the server",
    async (on, key) => {
      const lock = await acquireLock(on, key, { ttl: 60 });
      const message = JSON.stringify(lock.handOver());
      await server.command("PEXPIRE", key, 30_000);
      const atMost = await leftMs(key);
      const resumed = await DistributedLock.resume(on, message);
      const { remainingMs } = resumed;
      assert(remainingMs > 0 && remainingMs < atMost, `${remainingMs} ms`);
      assert(await leftMs(key) <= atMost, "it was not to be renewed");
      // By default, extend() uses the ttl with which the lock was first acquired.
      await resumed.extend();
      assert(resumed.remainingMs > atMost);
      assertEquals(await resumed.release(), true);
      assertEquals(await exists(key), 0);
    },
  );

  it("a resumed lock can be handed over again", async (on, key) => {
    let lock = await acquireLock(on, key, { ttl: 60, fencing: true });
    const { fencingToken } = lock;
    for (let turn = 0; turn < 3; turn++) {
      const handedOver = lock;
      lock = await DistributedLock.resume(
        on,
        JSON.stringify(handedOver.handOver()),
      );
      assertFalse(handedOver.isAcquired());
      lock.assertHeld();
    }
    assertEquals(lock.fencingToken, fencingToken);
    assertEquals(await lock.release(), true);
  });

  it("a lost lock can't be resumed", async (on, key) => {
    const resumeAfter = async (what: () => Promise<unknown>) => {
      const lock = await acquireLock(on, key);
      const message = JSON.stringify(lock.handOver());
      await what();
      const error = await assertRejects(
        () => DistributedLock.resume(on, message),
        LockLostError,
      );
      assertEquals([error.code, error.key], ["LOCK_LOST", key]);
      return error.reason;
    };
    const isGone = async () => {
      await server.command("PEXPIRE", key, 1);
      await until("it expires", async () => await exists(key) === 0);
    };
    assertEquals(await resumeAfter(isGone), "expired");
    assertEquals(
      await resumeAfter(() => server.command("DEL", key)),
      "expired",
    );
    let next: DistributedLock | undefined;
    const reason = await resumeAfter(async () => {
      await isGone();
      next = await acquireLock(on, key);
    });
    assertEquals(reason, "taken");
    next!.assertHeld();
    assertEquals(await next!.release(), true);
  });

  it("handOver() throws unless the lock is held", async (on, key) => {
    const never = new DistributedLock(on, key, "never", 5);
    const released = await acquireLock(on, key, { ttl: 60 });
    await released.release();
    const handedOver = await acquireLock(on, key, { ttl: 60 });
    handedOver.handOver();
    for (
      const [lock, why] of [
        [never, "it was never acquired"],
        [released, "it was released"],
        [handedOver, "it was handed over"],
      ] as const
    ) {
      const error = assertThrows(() => lock.handOver(), LockError);
      assertEquals(error.code, "LOCK_NOT_HELD");
      assertStringIncludes(error.message, why);
    }
    await server.command("DEL", key);

    const clock = new FakeClock();
    const late = await acquireLock(memory({ clock }), key, { ttl: 60 });
    await clock.advance(60_000);
    assertEquals(
      assertThrows(() => late.handOver(), LockLostError).reason,
      "expired",
    );
    await late.release();

    const lost = await acquireLock(on, key, { ttl: 60 });
    await server.command("SET", key, "somebody else");
    await assertRejects(() => lost.extend(), LockLostError);
    assertEquals(
      assertThrows(() => lost.handOver(), LockLostError).reason,
      "taken",
    );
    await server.command("DEL", key);
  });

  test(`${kind.name}: bad JSON is refused before anything is sent`, async () => {
    await using proxy = await startProxy(server.port);
    await using opened = await kind.open(proxy.url);
    const sent = proxy.requests.length;
    const good = { key: "k", owner: "o", ttl: 5, autoExtend: false };
    const bad: [json: unknown, error: typeof TypeError | typeof RangeError][] =
      [
        ["", TypeError],
        ["{", TypeError],
        ["null", TypeError],
        ["7", TypeError],
        ['"text"', TypeError],
        ["[]", TypeError],
        ["{}", TypeError],
        [undefined, TypeError],
        [null, TypeError],
        [7, TypeError],
        [{ ...good, key: undefined }, TypeError],
        [{ ...good, key: "" }, RangeError],
        [{ ...good, owner: undefined }, TypeError],
        [{ ...good, owner: 7 }, TypeError],
        [{ ...good, owner: "" }, TypeError],
        [{ ...good, ttl: undefined }, TypeError],
        [{ ...good, ttl: "5" }, TypeError],
        [{ ...good, ttl: 0 }, RangeError],
        [{ ...good, ttl: -1 }, RangeError],
        [{ ...good, ttl: Infinity }, RangeError],
        [{ ...good, autoExtend: undefined }, TypeError],
        [{ ...good, autoExtend: 1 }, TypeError],
        [{ ...good, maxHoldMs: "long" }, TypeError],
        [{ ...good, fencingToken: "9" }, TypeError],
      ];
    for (const [json, error] of bad) {
      const { message } = await assertRejects(
        () => DistributedLock.resume(opened.client, json as LockJSON),
        error,
      );
      assertStringIncludes(message, "Cannot resume a lock: ");
    }
    assertEquals(proxy.requests.slice(sent), []);
  });

  test(
    `${kind.name}: resume() reports a dead server as a backend error`,
    async () => {
      await using ownServer = await startRedis();
      await using opened = await kind.open(ownServer.url, { offline: "fail" });
      const on = opened.client;
      const lock = await acquireLock(on, "dead", { ttl: 60, autoExtend: true });
      const message = JSON.stringify(lock.handOver());
      await ownServer.kill();
      const error = await assertRejects(
        () => DistributedLock.resume(on, message),
        LockBackendError,
      );
      assertEquals([error.key, error.reply], ["dead", undefined]);
      assertEquals(error.message.includes(lock.owner), false, "a secret");
    },
    { allowTimers: "a request without a reply is cleaned up" },
  );
}
