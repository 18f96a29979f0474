/** An attempt on a quorum needs a majority of votes, and releases its votes otherwise. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";

import {
  acquireLock,
  inspectLock,
  LockBackendError,
  LockNotAcquiredError,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { pause } from "../../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { test } from "../../../support/test.ts";
import {
  LIMIT_MS,
  now,
  Quorum,
  remoteServers,
  testQuorum,
  TTL,
} from "../../../support/models/quorum.ts";
import { never } from "../../../support/models/fake_servers.ts";

testQuorum(
  "a lock that is taken on a majority is refused with retryAfterMs",
  async (q) => {
    await q.taken(0, 1, 2);
    const error = await now(q.acquire().catch((error) => error));
    assertInstanceOf(error, LockNotAcquiredError);
    // The refusal comes before the third server's reply, and that server may be free by then.
    assertEquals(error.retryAfterMs, 1_000);
    assertEquals(await q.count(), 3, "others' keys are left alone");
  },
);

testQuorum("a lock that is taken on a minority is acquired", async (q) => {
  await q.taken(1);
  const lock = await q.acquire();
  await settle();
  assertEquals(await q.count(lock.owner), 2);
  await lock.release();
  assertEquals(await q.count(), 1);
});

testQuorum(
  "an attempt with half of the votes is refused, and releases them",
  async (q) => {
    await q.taken(0, 1);
    const error = await now(q.acquire().catch((error) => error));
    assertInstanceOf(error, LockNotAcquiredError);
    await settle();
    assertEquals(await q.count(), 2, "ours is left behind");
  },
  4,
);

/** The outcome for each combination of three replies, by the server timeout at the latest. */
const TABLE: [replies: string, outcome: string][] = [
  // g: grants, r: refuses, f: fails immediately, h: hangs.
  ["ggg", "granted"],
  ["ggr", "granted"],
  ["ggf", "granted"],
  ["ggh", "granted"],
  ["grr", "refused"],
  ["rrr", "refused"],
  ["rrf", "refused"],
  ["rrh", "refused"],
  // A majority replied, and only the refusal kept the attempt from succeeding.
  ["grf", "refused"],
  ["grh", "refused"],
  // A single refusal proves nothing, because it may come from a leftover vote without a holder.
  ["rff", "failed"],
  ["rfh", "failed"],
  ["rhh", "failed"],
  ["gff", "failed"],
  ["ghh", "failed"],
  ["fff", "failed"],
  ["hhh", "failed"],
];

for (const [replies, outcome] of TABLE) {
  for (const order of new Set([replies, [...replies].reverse().join("")])) {
    testQuorum(`three servers that reply ${order}: ${outcome}`, async (q) => {
      for (const [i, reply] of [...order].entries()) {
        if (reply === "r") await q.taken(i);
        if (reply === "f") q.servers[i].state = "down";
        if (reply === "h") q.servers[i].state = "frozen";
      }
      const before = await q.count();
      const attempt = q.acquire().then(
        () => "granted",
        (error) =>
          error instanceof LockBackendError
            ? "failed"
            : error instanceof LockNotAcquiredError
            ? "refused"
            : error,
      );
      await q.clock.advance(LIMIT_MS);
      assertEquals(await now(attempt), outcome);
      if (outcome === "granted") return;
      await q.recover();
      assertEquals(await q.count(), before, "left behind");
    });
  }
}

testQuorum(
  "a failed attempt sends no clean-up to the servers that refused it",
  async (q) => {
    await q.taken(0, 1);
    await q.acquire().catch(() => {});
    await settle();
    // The third server had not replied yet, so it gets a clean-up before and after its reply.
    assertEquals(q.takeCalls(), [
      "tryAcquire",
      "tryAcquire",
      "tryAcquire discard discard",
    ]);
  },
);

testQuorum(
  "a grant whose reply was lost is cleaned up with a failed attempt",
  async (q) => {
    q.are("lost", "lost", "lost");
    await assertRejects(() => q.acquire(), LockBackendError);
    await q.recover();
    assertEquals(await q.count(), 0);
  },
);

testQuorum(
  "votes that arrive after the end of the lease don't count",
  async (q) => {
    q.are("late", "late", "late");
    const late = acquireLock(
      redlock(q.servers.map(({ on }) => on), { serverTimeoutMs: Infinity }),
      "k",
      { ttl: TTL },
    ).catch((error) => error);
    await settle();
    q.clock.stall(9_900);
    await q.recover();
    assertInstanceOf(await now(late), LockBackendError);
    await settle();
    assertEquals(await q.count(), 0);
  },
);

testQuorum("the lease counts from before the first request", async (q) => {
  q.are("late", "late", "late");
  const acquiring = q.acquire();
  await settle();
  q.clock.stall(300);
  await q.recover();
  assertEquals((await acquiring).remainingMs, 10_000 - 300 - 102);
});

test("a refusal does not wait for the clean-up on a server that hangs", async () => {
  const it = new Quorum();
  const never = new Promise<never>(() => {});
  for (const [i, { on }] of it.servers.entries()) {
    on.waitForDiscards = () => i === 2 ? never : Promise.resolve();
  }
  await it.taken(0, 1);
  it.are("well", "well", "frozen");
  const options = { ttl: TTL, throwOnFail: false } as const;
  let result: unknown = "none yet";
  void acquireLock(it.on, "k", options).then((lock) => result = lock);
  await settle();
  assertEquals(result, null);
});

test("an attempt with split votes doesn't wait for a server that was unresponsive before", async () => {
  const clock = new FakeClock();
  const servers = remoteServers(clock);
  const [first, second, third] = servers;
  const { tryAcquire } = third;
  third.tryAcquire = never;
  const quorum = redlock(servers);
  const attempt = () => acquireLock(quorum, "k", { throwOnFail: false });
  await acquireLock(second, "k", { ttl: 600 });
  const learning = attempt();
  await clock.advance(600);
  assertEquals(await learning, null);
  assertEquals(await Promise.race([attempt(), settle()]), null);
  assertEquals((await inspectLock(first, "k")).held, false);

  // Once the server has replied again, attempts wait for it again.
  third.tryAcquire = (claim) =>
    pause(clock, 50).then(() => tryAcquire.call(third, claim));
  await withLock(quorum, "other", () => {});
  await clock.advance(100);
  const decided = attempt();
  await clock.advance(100);
  assert(await (await decided)?.release());
});

test("an attempt with split votes waits for a server whose last failure was long ago", async () => {
  const clock = new FakeClock();
  const servers = remoteServers(clock);
  const [, second, third] = servers;
  const { tryAcquire } = third;
  third.tryAcquire = never;
  const quorum = redlock(servers);
  const attempt = () => acquireLock(quorum, "k", { throwOnFail: false });
  await acquireLock(second, "k", { ttl: 600 });
  void attempt();
  await clock.advance(60_000);
  third.tryAcquire = (claim) =>
    pause(clock, 50).then(() => tryAcquire.call(third, claim));
  const decided = attempt();
  await clock.advance(100);
  assert(await (await decided)?.release());
});

test("an attempt with split votes doesn't wait for a server whose replies come too late", async () => {
  const clock = new FakeClock();
  const servers = remoteServers(clock);
  const [, second, third] = servers;
  third.tryAcquire = () => pause(clock, 1_500).then(() => ({ granted: false }));
  const quorum = redlock(servers);
  const attempt = () => acquireLock(quorum, "k", { throwOnFail: false });
  await acquireLock(second, "k", { ttl: 600 });
  void attempt();
  await clock.advance(2_000);
  const next = await Promise.race([attempt(), settle()]);
  await clock.advance(2_000);
  assertEquals(next, null);
});
