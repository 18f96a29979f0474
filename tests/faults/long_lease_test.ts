/** A lock that was made to last far longer than its `ttl`, and whose release goes wrong. */
import { assertEquals, assertRejects } from "@std/assert";

import {
  acquireLock,
  type Backend,
  type Claim,
  type CommandFunction,
  DistributedLock,
  LockBackendError,
  redlock,
  releaseAll,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { startRedis } from "../support/redis_server.ts";
import { test } from "../support/test.ts";
import { until } from "../support/until.ts";

test("its release is tried again for longer than its ttl", async () => {
  await using server = await startRedis();
  let awayUntil = 0;
  const send: CommandFunction = ([name, ...args]) =>
    performance.now() < awayUntil
      ? Promise.reject(new Error("The connection is lost"))
      : server.command(name, ...args);
  const lock = await acquireLock(send, "k", { ttl: 2 });
  await lock.extend(600);
  awayUntil = performance.now() + 3_000;
  await assertRejects(() => lock.release(), LockBackendError);
  await until("it is free", async () => !await server.command("EXISTS", "k"));
});

/** A backend whose releases fail, and for how long it was told to repeat them. */
function failing(): { on: Backend; discardedMs: Set<number> } {
  const on: Backend = memory();
  const discardedMs = new Set<number>();
  const fail = () => Promise.reject(new LockBackendError("k", "no answer"));
  on.release = on.queue!.release = fail;
  on.discard = ({ ttlMs }: Claim) => void discardedMs.add(ttlMs);
  return { on, discardedMs };
}

const ENDS: Record<string, (lock: DistributedLock, on: Backend) => unknown> = {
  "release()": (lock) => lock.release().catch(() => {}),
  "await using": (lock) => lock[Symbol.asyncDispose](),
  "releaseAll()": (_, on) => releaseAll(on),
  async "a release by its successor"(lock, on) {
    const resumed = await DistributedLock.resume(on, lock.toJSON());
    await resumed.release().catch(() => {});
  },
};

for (const [name, end] of Object.entries(ENDS)) {
  for (const waitMs of [0, 1_000]) {
    test(`after ${name}, it is cleaned up for its whole lease (waitMs: ${waitMs})`, async () => {
      const { on, discardedMs } = failing();
      const lock = await acquireLock(on, "k", { ttl: 30, waitMs });
      await lock.extend(3_600);
      await end(lock, on);
      assertEquals([...discardedMs].map((ms) => Math.round(ms / 60_000)), [60]);
    });
  }
}

test("a late vote for a failed resume() is cleaned up for the whole lease", async () => {
  const members = [failing(), failing(), failing()];
  const quorum = redlock(members.map(({ on }) => on), { serverTimeoutMs: 50 });
  const lock = await acquireLock(quorum, "k", { ttl: 10 });
  await lock.extend(3_600);
  let arrive = () => {};
  const late = new Promise<"done">((go) => arrive = () => go("done"));
  for (const { on } of members) on.rename = () => late;
  const resume = () => DistributedLock.resume(quorum, lock.toJSON());
  await assertRejects(resume, LockBackendError);
  const [{ discardedMs }] = members;
  discardedMs.clear();
  arrive();
  await until("it is told", () => discardedMs.size > 0);
  assertEquals([...discardedMs], [3_600_000]);
});

test("a member of a quorum that fails alone is cleaned up for the whole lease", async () => {
  for (const waitMs of [0, 1_000]) {
    const { on, discardedMs } = failing();
    const quorum = redlock([memory(), memory(), on]);
    const lock = await acquireLock(quorum, "k", { ttl: 30, waitMs });
    await lock.extend(3_600);
    await lock.release();
    await until("it is told", () => discardedMs.size > 0);
    assertEquals([...discardedMs], [3_600_000]);
  }
});
