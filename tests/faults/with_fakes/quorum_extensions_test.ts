/**
 * An extension on a quorum needs a majority, and restores the lock on servers that have lost it.
 */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";

import {
  acquireLock,
  LockBackendError,
  LockLostError,
} from "@dreamer/utils/lock";
import { settle } from "../../support/time/fake_clock.ts";
import { test } from "../../support/test.ts";
import {
  LIMIT_MS,
  localQuorum,
  now,
  testQuorum,
} from "../../support/models/quorum.ts";

testQuorum(
  "an extension needs a majority, and restores the lock on an empty server",
  async (q) => {
    const lock = await q.acquire();
    await settle();
    q.servers[1].wipe();
    assertEquals(await q.count(lock.owner), 2);
    await lock.extend(20);
    await settle();
    assertEquals(await q.count(lock.owner), 3);
    assertEquals(lock.remainingMs, 20_000 - 202);
    // Once a majority has lost the lock, the next extension reports the loss.
    q.servers[0].wipe();
    q.servers[1].wipe();
    const error = await assertRejects(() => lock.extend(), LockLostError);
    assertEquals(error.reason, "deleted");
    await settle();
    assertEquals(await q.count(), 1, "claimed where it was lost");
    await lock.release();
  },
);

testQuorum(
  "an extension restores the lock on an empty server that replies last",
  async (q) => {
    const lock = await q.acquire();
    await settle();
    q.servers[2].wipe();
    q.are("well", "well", "late");
    await lock.extend();
    assertEquals(await q.count(lock.owner), 2);
    await q.recover();
    assertEquals(await q.count(lock.owner), 3);
    await lock.release();
  },
);

testQuorum("a lock is lost if two of four servers don't have it", async (q) => {
  const lock = await q.acquire();
  await settle();
  q.servers[1].wipe();
  q.servers[2].wipe();
  const error = await now(lock.extend().catch((error) => error));
  assertInstanceOf(error, LockLostError);
  assertEquals(error.reason, "deleted");
}, 4);

testQuorum(
  "an extension reports a loss if the lock is taken on a majority",
  async (q) => {
    const lock = await q.acquire();
    await settle();
    for (const { inner } of q.servers) await inner.forceRelease!("k");
    await q.taken(0, 1);
    const error = await assertRejects(() => lock.extend(), LockLostError);
    assertEquals(error.reason, "taken");
    assertEquals(await lock.release(), false);
  },
);

testQuorum(
  "an extension that too few servers confirm fails, and the lock stays held",
  async (q) => {
    const lock = await q.acquire();
    q.are("down", "frozen");
    const failing = lock.extend(30).catch((error) => error);
    await q.clock.advance(LIMIT_MS);
    const error = await now(failing);
    assertInstanceOf(error, LockBackendError);
    assertEquals(
      error.message,
      'Cannot extend "k": servers 1 and 2 of 3 failed',
    );
    assert(lock.isAcquired() && lock.remainingMs < 10_000);
    await q.recover();
    assertEquals(await lock.release(), true);
  },
);

testQuorum(
  "an extension does not restore a lock that was released meanwhile",
  async (q) => {
    const lock = await q.acquire();
    await settle();
    q.servers[2].wipe();
    q.are("well", "well", "late");
    await lock.extend();
    await lock.release();
    q.takeCalls();
    await q.recover();
    assertEquals(q.takeCalls(), ["", "", ""]);
    assertEquals(await q.count(), 0);
  },
);

testQuorum(
  "several locks are extended together, and each needs its own majority",
  async (q) => {
    const claims = ["a", "b", "c"].map((key) => ({
      key,
      owner: `of ${key}`,
      ttlMs: 5_000,
    }));
    for (const claim of claims) await q.on.tryAcquire(claim);
    await settle();
    for (const i of [0, 1]) await q.servers[i].inner.forceRelease!("b");
    q.takeCalls();
    q.are("well", "well", "frozen");
    const verdicts = await q.on.extend(claims.slice(0, 1));
    assertEquals(verdicts, ["done"]);
    assertEquals(await q.on.extend(claims), ["done", "absent", "done"]);
    assertEquals(q.takeCalls(), [
      "extend extend",
      "extend extend",
      "extend extend",
    ]);
    await q.recover();
  },
);

for (const how of ["is slow", "has timed out"]) {
  test(`a server doesn't count towards an extension if an earlier shortening ${how}`, async () => {
    const { clock, servers: [, b, c], on } = localQuorum();
    const lock = await acquireLock(on, "k", { ttl: 10 });
    // The shortening uses another connection of a pool, so it arrives after the next command.
    const extend = c.extend.bind(c);
    c.extend = (claims, atLeast) => {
      if (atLeast) return extend(claims, true);
      const late = new Promise<void>((go) => clock.setTimer(go, 50)).then(() =>
        extend(claims)
      );
      return how === "is slow"
        ? late
        : Promise.resolve([new LockBackendError("k", "no answer")]);
    };
    await lock.extend(1);
    b.extend = () => Promise.reject(new LockBackendError("k", "no answer"));
    await Promise.allSettled([lock.extend(30), clock.advance(1_500)]);
    const second = await acquireLock(on, "k", { throwOnFail: false });
    assertEquals(lock.isAcquired(), second === null);
  });
}
