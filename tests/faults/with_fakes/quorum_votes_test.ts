/** The late vote of a slow server is kept only while the lock is held. */
import { assert, assertEquals, assertRejects } from "@std/assert";

import { acquireLock, LockLostError, redlock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { settle } from "../../support/time/fake_clock.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test } from "../../support/test.ts";
import { testQuorum } from "../../support/models/quorum.ts";

testQuorum("a late vote is kept while the lock is held", async (q) => {
  q.are("frozen");
  const lock = await q.acquire();
  assertEquals(await q.count(lock.owner), 2);
  await q.recover();
  assertEquals(await q.count(lock.owner), 3);
  await lock.release();
});

for (const how of ["frozen", "late"] as const) {
  testQuorum(
    `the vote of a ${how} server is released if it arrives after the release`,
    async (q) => {
      // The release overtakes the attempt, which can happen if a client has several connections.
      q.are(how);
      const lock = await q.acquire();
      const [slow] = q.servers;
      slow.on.releaseAsMember = (hold) => slow.inner.release(hold);
      slow.on.discard = (claim) => slow.inner.discard(claim);
      await lock.release();
      await q.recover();
      assertEquals(await q.count(), 0);
    },
  );
}

testQuorum(
  "a vote is released if the release overtook it but replied later",
  async (q) => {
    q.are("frozen");
    const lock = await q.acquire();
    const [slow] = q.servers;
    let sendReply = () => {};
    // The release overtakes the attempt and frees nothing, but its reply arrives after the grant.
    slow.on.releaseAsMember = async (hold) => {
      const verdict = await slow.inner.release(hold);
      await new Promise<void>((resolve) => sendReply = resolve);
      return verdict;
    };
    await lock.release();
    await q.recover();
    assertEquals(await q.count(), 1);
    sendReply();
    await settle();
    assertEquals(await q.count(), 0);
  },
);

testQuorum(
  "a slow server needs no clean-up if the release follows its vote",
  async (q) => {
    q.are("frozen");
    await (await q.acquire()).release();
    await q.recover();
    assertEquals(q.takeCalls()[0], "tryAcquire release");
    assertEquals(await q.count(), 0);
  },
);

testQuorum(
  "a late vote is kept for a lock that was extended",
  async (q) => {
    q.are("frozen");
    const lock = await q.acquire();
    await q.clock.advance(9_000);
    await lock.extend();
    await q.clock.advance(9_000);
    assert(lock.isAcquired());
    // The frozen server gets the extension late, too.
    await q.recover();
    assertEquals(await q.count(lock.owner), 3, "held, and wanted");
  },
);

testQuorum(
  "a vote is released if it arrives after the lock was lost",
  async (q) => {
    q.are("frozen");
    const lock = await q.acquire();
    for (const { inner } of q.servers) await inner.forceRelease!("k");
    const extending = assertRejects(() => lock.extend(), LockLostError);
    await extending;
    await q.recover();
    assertEquals(await q.count(), 0);
  },
);

test("a vote on Redis uses EVAL, so that its release can't overtake it", async () => {
  await using server = await startRedis();
  const commands: string[] = [];
  const client = (words: string[]) => {
    if (words.includes("second")) commands.push(words[0]);
    return server.command(...words);
  };
  const refusing = memory();
  const quorum = redlock([client, refusing, memory()]);
  // One server refuses both keys, so that each attempt has to wait for Redis.
  await using _taken = await acquireLock(refusing, ["first", "second"]);
  // A client's first attempt is part of a check, which is always sent in full.
  await using _first = await acquireLock(quorum, "first");
  await using _second = await acquireLock(quorum, "second");
  assertEquals(commands, ["EVAL"]);
});
