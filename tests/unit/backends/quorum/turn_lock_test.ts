/** The waiters of a quorum take turns, and a turn never keeps them from a free lock. */
import { assert, assertEquals, assertFalse } from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  forceRelease,
  inspectLock,
  LockBackendError,
  redlock,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { tagError } from "../../../../src/core/common/retries.ts";
import { pause } from "../../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { testInFakeTime } from "../../../support/time/fake_time.ts";
import { test } from "../../../support/test.ts";
import {
  localQuorum,
  LONG,
  now,
  remoteServers,
  testQuorum,
  TTL,
} from "../../../support/models/quorum.ts";
import { never } from "../../../support/models/fake_servers.ts";

testQuorum(
  "a waiter gets the lock after a release or an expiry while one server is down",
  async (q) => {
    q.are("down");
    const first = await q.acquire();
    const next = acquireLock(q.on, "k", { ttl: TTL, waitMs: 60_000 });
    await q.clock.advance(1_000);
    assertEquals(await now(next), "pending");
    await first.release();
    await q.clock.advance(400);
    const second = await now(next);
    assert(second !== "pending" && second.isAcquired());
    const third = acquireLock(q.on, "k", { ttl: TTL, waitMs: 60_000 });
    await q.clock.advance(TTL * 1_000 + 400);
    const last = await now(third);
    assert(last !== "pending" && last.isAcquired());
    assertFalse(second.isAcquired());
    await last.release();
    await second.release();
    await q.recover();
    assertEquals(await q.count(), 0);
  },
);

testQuorum("each attempt of a waiter has a new owner", async (q) => {
  const owners = new Set<string>();
  let tries = 0;
  const { on } = q.servers[0];
  const { tryAcquire } = on;
  on.tryAcquire = (claim) => {
    owners.add(claim.owner);
    tries++;
    return tryAcquire(claim);
  };
  const first = await q.acquire();
  const next = acquireLock(q.on, "k", { waitMs: 60_000, label: "me" });
  await q.clock.advance(2_000);
  await first.release();
  await q.clock.advance(400);
  const lock = await next;
  assertEquals((await inspectLock(q.on, "k")).label, "me");
  assert(tries > 5);
  assertEquals(owners.size, tries);
  await lock.release();
});

test("a waiter gets the lock after maxHoldMs, even if the holder never checks its handle", async () => {
  const clock = new FakeClock();
  const on = redlock([1, 2, 3].map(() => memory({ clock })));
  const options = { ttl: 10, waitMs: 60_000, autoExtend: true };
  const held = await acquireLock(on, "k", { ...options, maxHoldMs: 15_000 });
  let isGranted = false;
  const next = acquireLock(on, "k", options).then((lock) => {
    isGranted = true;
    return lock;
  });
  await clock.advance(40_000);
  assertEquals(isGranted, true);
  await (await next).release();
  assertEquals(await held.release(), false);
});

test("the turn is freed when a lock on several keys expires", async () => {
  const { on, isServed } = localQuorum();
  await acquireLock(on, ["k", "l"], { ttl: 1, waitMs: 1_000 });
  assert(await isServed());
});

test("the turn is freed when a shortened lease expires", async () => {
  const { on, isServed } = localQuorum();
  await (await acquireLock(on, "k", { waitMs: 1_000 })).extend(0.3);
  assert(await isServed());
});

test("a waiter continues if the majority is down just when its turn comes", async () => {
  const { clock, servers, on } = localQuorum();
  const holder = await acquireLock(on, "k", { waitMs: 100 });
  const waiting = acquireLock(on, "k", { waitMs: 60_000 }).then(
    () => "held",
    String,
  );
  await settle();
  for (const server of servers.slice(1)) {
    const tryAcquire = server.tryAcquire.bind(server);
    server.tryAcquire = (claim) =>
      clock.now() < 800
        ? Promise.reject(new LockBackendError("k", "no answer"))
        : tryAcquire(claim);
  }
  await holder.release();
  await clock.advance(1_500);
  assertEquals(await waiting, "held");
});

test("a turn that is not released delays the next waiter by seconds, not by the ttl", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const lock = await acquireLock(redlock(servers), "k", LONG);
  const [first] = servers;
  const queue = first.queue!;
  // The releases don't reach the first server, which keeps the turn.
  const before = [first.release, queue.release] as const;
  first.release = () => Promise.resolve("done");
  queue.release = () => Promise.resolve({ verdict: "done" });
  assert(await lock.release());
  [first.release, queue.release] = before;
  // Check before `waitMs` runs out, because the waiter then makes an attempt without the turn.
  const next = acquireLock(redlock(servers), "k", LONG);
  await clock.advance(4_500);
  assert((await Promise.race([next, settle()]))?.isAcquired());
});

test("a holder keeps the turn for as long as the lock, and no longer", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  await acquireLock(redlock(servers), "k", { ttl: 60, waitMs: 1 });
  const isKept = async () => (await inspectLock(servers[0], "k:turn")).held;
  await clock.advance(59_000);
  assertEquals(await isKept(), true);
  await clock.advance(1_100);
  assertEquals(await isKept(), false);
});

testInFakeTime("releaseAll() waits until the turn is released", async () => {
  const servers = [memory(), memory(), memory()];
  const quorum = redlock(servers);
  await acquireLock(quorum, "k", LONG);
  const queue = servers[0].queue!;
  const { promise: arrived, resolve: arrive } = Promise.withResolvers<void>();
  const { release } = queue;
  queue.release = (...args) => arrived.then(() => release.apply(queue, args));
  const own = servers[0].release;
  servers[0].release = (hold) =>
    hold.key === "k"
      ? own.call(servers[0], hold)
      : arrived.then(() => own.call(servers[0], hold));
  const ending = releaseAll(quorum, { force: true }).then(() => true);
  const isOver = await Promise.race([ending, settle()]);
  arrive();
  await ending;
  assertEquals(isOver, undefined);
  assertEquals((await inspectLock(servers[0], "k:turn")).held, false);
});

test("a waiter that can't reach a majority passes the turn on", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const holder = await acquireLock(redlock(servers), "k", { ttl: 600 });
  const [first, ...others] = servers;
  let isCut = false;
  const far = others.map((server): Backend => {
    const own = memory({ clock });
    own.tryAcquire = (claim) =>
      isCut ? new Promise(() => {}) : server.tryAcquire(claim);
    return own;
  });
  const longer = { ttl: 600, waitMs: 20_000 };
  const cutOff = acquireLock(redlock([first, ...far]), "k", longer).catch(
    () => {},
  );
  await clock.advance(100);
  isCut = true;
  await holder.release();
  const next = acquireLock(redlock(servers), "k", LONG);
  await clock.advance(4_500);
  const served = await Promise.race([next, settle()]);
  await clock.advance(21_000);
  await cutOff;
  assert(served, "before the end of its waitMs");
});

test("the observers of the servers see no loss if only the turn has expired", async () => {
  const clock = new FakeClock();
  const types: string[] = [];
  const onEvent = ({ type }: { type: string }) => void types.push(type);
  const servers = [0, 1, 2].map(() => memory({ clock, onEvent }));
  const lock = await acquireLock(redlock(servers), "k", LONG);
  servers[0].extend = () => new Promise(() => {});
  await clock.advance(5_000);
  assert(await lock.release());
  assertEquals(types, []);
});

test("after an outage, waiters take turns again, and don't split the votes", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const holder = await acquireLock(redlock(servers), "k", LONG);
  const options = { ttl: 600, waitMs: 60_000, localTurns: 0 };
  const all = Promise.all(Array.from(
    { length: 10 },
    () => withLock(redlock(servers), "k", () => {}, options),
  ));
  await clock.advance(100);
  const [, second, third] = servers;
  const { tryAcquire } = second;
  second.tryAcquire = third.tryAcquire = never;
  await holder.release();
  await clock.advance(10_000);
  let attempts = 0;
  second.tryAcquire = (claim) => {
    attempts++;
    return tryAcquire.call(second, claim);
  };
  await clock.advance(51_000);
  await all;
  assertEquals(attempts, 10);
});

test("waiters reject with LockBackendError if the majority never comes back", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const holder = await acquireLock(redlock(servers), "k", LONG);
  const ends = [0, 1, 2].map(() =>
    acquireLock(redlock(servers), "k", LONG).catch((error) => error.code)
  );
  await clock.advance(100);
  for (const server of servers.slice(1)) {
    server.tryAcquire = () => new Promise(() => {});
  }
  await holder.release();
  await clock.advance(7_000);
  assertEquals(await Promise.all(ends), ends.map(() => "LOCK_BACKEND"));
});

test("a waiter that gets no turn makes a last attempt on the quorum", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  await acquireLock(servers[0], "k:turn", { ttl: 600 });
  const outcome = async () => {
    const call = withLock(redlock(servers), "k", () => "free", LONG).catch((
      error,
    ) => error.code);
    await clock.advance(7_000);
    return await call;
  };
  assertEquals(await outcome(), "free");
  for (const server of servers.slice(1)) {
    server.tryAcquire = () => new Promise(() => {});
  }
  assertEquals(await outcome(), "LOCK_BACKEND");
});

test("a release by the owner from another process passes the turn on", async () => {
  const clock = new FakeClock();
  const servers = [0, 1, 2].map(() => memory({ clock }));
  const { owner } = await acquireLock(redlock(servers), "k", LONG);
  const next = acquireLock(redlock(servers), "k", LONG);
  assert(
    await new DistributedLock(redlock(servers), "k", owner, 600).release(),
  );
  await clock.advance(100);
  assert(await Promise.race([next, settle()]));
});

const FREEING: Record<
  string,
  (on: Backend, lock: DistributedLock) => Promise<unknown>
> = {
  "forceRelease() of a key": (on, { key }) => forceRelease(on, key),
  "a release by the owner": (on, { key, owner }) =>
    new DistributedLock(on, key, owner, 600).release(),
};

for (const [name, free] of Object.entries(FREEING)) {
  test(`${name} frees the turn on the slowest server, and releaseAll() waits for that`, async () => {
    const clock = new FakeClock();
    const servers = remoteServers(clock);
    const [first] = servers;
    const lock = await acquireLock(redlock(servers), "k", LONG);
    const { forceRelease } = first;
    first.forceRelease = (...args) =>
      pause(clock, 20).then(() => forceRelease!.apply(first, args));
    const quorum = redlock(servers);
    const isKept = free(quorum, lock).then(() => releaseAll(quorum))
      .then(async () => (await inspectLock(first, "k:turn")).held);
    await clock.advance(100);
    assertEquals(await isKept, false);
  });
}

for (const [name, free] of Object.entries(FREEING)) {
  test(`${name} frees the turn even if its replies come too late`, async () => {
    const clock = new FakeClock();
    const servers = remoteServers(clock);
    const lock = await acquireLock(redlock(servers), "k", LONG);
    for (const server of servers.slice(1)) {
      server.release = server.forceRelease = never;
    }
    const failing = free(redlock(servers), lock).catch((error) => error.code);
    await clock.advance(1_500);
    assertEquals(await failing, "LOCK_BACKEND");
    assertEquals((await inspectLock(servers[0], "k:turn")).held, false);
  });
}

for (
  const [replies, outcome] of [
    [["WRONGTYPE", "NOPERM"], "LockBackendError"],
    // A majority may work soon.
    [["NOPERM", "READONLY"], "acquired"],
  ] as const
) {
  test(`a waiter whose servers reply ${replies.join(" and ")}: ${outcome}`, async () => {
    const clock = new FakeClock();
    const servers = remoteServers(clock);
    const holder = await acquireLock(redlock(servers), "k", LONG);
    const waiting = acquireLock(redlock(servers), "k", LONG)
      .then(() => "acquired", (error) => error.name);
    await clock.advance(100);
    for (const [i, reply] of replies.entries()) {
      const server = servers[i + 1];
      const { tryAcquire } = server;
      server.tryAcquire = (claim) =>
        clock.now() < 1_000
          ? Promise.reject(new LockBackendError("k", "no", undefined, reply))
          : tryAcquire.call(server, claim);
    }
    await holder.release();
    await clock.advance(4_000);
    assertEquals(await waiting, outcome);
  });
}

test("a waiter continues after split votes while one server is too full to store its token", async () => {
  const clock = new FakeClock();
  const servers = remoteServers(clock);
  const [, full, last] = servers;
  full.tryAcquireFenced = () =>
    Promise.resolve({ granted: true, fencingToken: 1 });
  full.raiseFence = () =>
    Promise.reject(new LockBackendError("k", "full", undefined, "OOM"));
  await acquireLock(last, "k", { ttl: 1 });
  const waiting = acquireLock(redlock(servers), "k", { ...LONG, fencing: true })
    .then(() => "acquired", String);
  await clock.advance(4_000);
  assertEquals(await waiting, "acquired");
});

test("a waiter continues after transient errors with any reply code", async () => {
  const clock = new FakeClock();
  const servers = remoteServers(clock);
  for (const server of servers) {
    const { tryAcquire } = server;
    server.tryAcquire = (claim) =>
      clock.now() < 1_000 && claim.key === "k"
        ? Promise.reject(
          tagError(new LockBackendError("k", "full", undefined, "ERR"), {
            kind: "retryable",
          }),
        )
        : tryAcquire.call(server, claim);
  }
  const acquiring = acquireLock(redlock(servers), "k", LONG)
    .then((lock) => lock.isAcquired(), String);
  await clock.advance(4_000);
  assertEquals(await acquiring, true);
});
