/** A hold that moves is never held twice, nor kept by nobody. */
import { assertEquals, assertRejects, assertThrows } from "@std/assert";

import {
  acquireLock,
  DistributedLock,
  LockBackendError,
  LockError,
  redlock,
  type Verdict,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

test("a lock under an owner of the caller's can't be taken back once handed over", async () => {
  const here = memory();
  const given = new DistributedLock(here, "k", "value", 10);
  await given.acquire();
  const resumed = await DistributedLock.resume(here, given.toJSON());
  await assertRejects(() => given.acquire(), LockError, "handed over");
  assertEquals(await resumed.release(), true);
});

test("a lock is resumed from bytes as well", async () => {
  const here = memory();
  const given = await acquireLock(here, "k");
  const message = new TextEncoder().encode(JSON.stringify(given));
  const resumed = await DistributedLock.resume(here, message);
  assertEquals(await resumed.release(), true);
});

test("a lock is not given away while an extension of it is under way", async () => {
  const here = memory();
  const lock = await acquireLock(here, "k", { ttl: 10 });
  const { extend } = here;
  let arrive = () => {};
  here.extend = async (claims) => {
    await new Promise<void>((resolve) => arrive = resolve);
    return extend.call(here, claims) as Promise<readonly Verdict[]>;
  };
  const extended = lock.extend(0.5);
  await settle();
  assertThrows(() => lock.toJSON(), LockError, "being extended");
  arrive();
  await extended;
  lock.toJSON();
});

test("a lock that can't be resumed for a clock's sake is kept by nobody", async () => {
  const clock = new FakeClock();
  const here = memory({ clock });
  const lock = await acquireLock(here, "k", { ttl: 1, autoExtend: true });
  const json = JSON.stringify(lock);
  const { inquire } = here;
  here.inquire = (hold) => {
    clock.stepWall(5_000);
    return inquire.call(here, hold);
  };
  await assertRejects(() => DistributedLock.resume(here, json), LockError);
  await clock.advance(5_000);
  assertEquals(clock.pending, 0);
  assertEquals((await acquireLock(here, "k")).isAcquired(), true);
});

for (const how of ["at the last moment", "while its giver is blocked"]) {
  test(`a lock that is resumed ${how} is not called lost`, async () => {
    const clock = new FakeClock();
    const here = memory({ clock });
    let json = "";
    const give = (lock: DistributedLock) => json = JSON.stringify(lock);
    const giving = withLock(here, "k", give, { ttl: 60 }).catch(String);
    await clock.advance(4_900);
    const resumed = await DistributedLock.resume(here, json);
    if (how.includes("blocked")) clock.stall(10_000);
    await clock.advance(200);
    assertEquals(await giving, json);
    assertEquals(await resumed.release(), true);
  });
}

test("a lock is given back that got its new owner without an answer, whatever follows", async () => {
  for (const reply of [undefined, "LOADING", "NOPERM"]) {
    const clock = new FakeClock();
    const here = memory({ clock });
    const lock = await acquireLock(here, "k", { ttl: 30 });
    await lock.extend(3_600);
    const { rename, discard } = here;
    let calls = 0;
    here.rename = async (...args) => {
      await rename!.apply(here, args);
      const said = calls++ === 0 ? undefined : reply;
      throw new LockBackendError("k", "failed", undefined, said);
    };
    const discardedMs: number[] = [];
    here.discard = (claim) => {
      discardedMs.push(claim.ttlMs);
      discard.call(here, claim);
    };
    const resume = () => DistributedLock.resume(here, JSON.stringify(lock));
    const failing = assertRejects(resume, LockBackendError);
    await clock.advance(2_000);
    await failing;
    assertEquals(discardedMs, [3_600_000], "for its whole lease");
    assertEquals(await (await acquireLock(here, "k")).release(), true);
  }
});

test("a quorum gives a lock back that got its new owner after resume() had failed", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const quorum = redlock(servers);
  const json = JSON.stringify(await acquireLock(quorum, "k", { ttl: 600 }));
  for (const server of servers) {
    const { rename } = server;
    server.rename = async (...args) => {
      await new Promise<void>((arrive) => clock.setTimer(arrive, 3_000));
      return await rename!.apply(server, args);
    };
  }
  const resume = () => DistributedLock.resume(quorum, json);
  const failing = assertRejects(resume, LockBackendError);
  await clock.advance(5_000);
  await failing;
  assertEquals(await (await acquireLock(quorum, "k")).release(), true);
});

test("resume() outlasts a connection that breaks after the change of owner", async () => {
  const here = memory();
  const given = await acquireLock(here, "k");
  const { inquire } = here;
  here.inquire = ({ key }) => {
    here.inquire = inquire;
    return Promise.reject(new LockBackendError(key, "cut"));
  };
  const resumed = await DistributedLock.resume(here, given.toJSON());
  assertEquals(await resumed.release(), true);
});

test("withLock() asks no more whether a lock was resumed once it has ended", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const giving = withLock(on, "k", (lock) => void lock.toJSON(), { ttl: 600 });
  const rejected = assertRejects(() => giving, LockError, "nobody resumed");
  on.inquire = () => Promise.reject(new LockBackendError("k", "closed"));
  await clock.advance(5_000);
  await rejected;
  assertEquals(clock.pending, 0);
});

test("withLock() does not say that nobody resumed a lock if it can't know", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const giving = withLock(on, "k", (lock) => void lock.toJSON(), { ttl: 600 })
    .catch((error) => error.reason);
  on.inquire = on.release = () =>
    Promise.reject(new LockBackendError("k", "away"));
  await clock.advance(5_000);
  assertEquals(await giving, "unreachable");
});

test("withLock() does not take an expiry for a resume if the answer is slow", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const { inquire } = on;
  on.inquire = (hold) => pause(clock, 4_000).then(() => inquire.call(on, hold));
  const giving = withLock(on, "k", (lock) => void lock.toJSON(), { ttl: 3 });
  const rejected = assertRejects(() => giving, LockError, "may not have been");
  await clock.advance(5_000);
  await rejected;
});

test("withLock() does not say that nobody resumed a lock if its release is unclear", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const giving = withLock(on, "k", (lock) => void lock.toJSON(), { ttl: 600 })
    .catch((error) => error.reason);
  on.release = () => Promise.resolve("unclear");
  await clock.advance(5_000);
  assertEquals(await giving, "unreachable");
});

test("withLock() sees a late resume through a distant server", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const { inquire } = on;
  let json = "";
  const giving = withLock(on, "k", (lock) => {
    json = JSON.stringify(lock);
    on.inquire = (hold) =>
      inquire.call(on, hold).finally(() => pause(clock, 110));
    return "given";
  }, { ttl: 3 }).catch((error) => error.message);
  await clock.advance(2_600);
  const resuming = DistributedLock.resume(on, json);
  await clock.advance(1_000);
  assertEquals(await giving, "given");
  await (await resuming).release();
});

test("resume() outlasts a server that is away for most of a second", async () => {
  const clock = new FakeClock();
  const here = memory({ clock });
  const given = await acquireLock(here, "k", { ttl: 60 });
  const { rename } = here;
  here.rename = () => Promise.reject(new LockBackendError("k", "cut"));
  clock.setTimer(() => here.rename = rename, 950);
  const [resumed] = await Promise.all([
    DistributedLock.resume(here, given.toJSON()),
    clock.advance(1_000),
  ]);
  assertEquals(await resumed.release(), true);
});
