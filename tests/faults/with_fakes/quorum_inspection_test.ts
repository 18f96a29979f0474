/** The locks of a quorum can be inspected and listed while its servers disagree or are down. */
import {
  assert,
  assertEquals,
  assertInstanceOf,
  assertRejects,
} from "@std/assert";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  listLocks,
  LockBackendError,
  redlock,
} from "@dreamer/utils/lock";
import { settle } from "../../support/time/fake_clock.ts";
import { LIMIT_MS, testQuorum, TTL } from "../../support/models/quorum.ts";

testQuorum(
  "inspectLock() shows only a holder that has a majority",
  async (q) => {
    await q.taken(0, 1, 2);
    assertEquals((await inspectLock(q.on, "k")).held, false);
    assertEquals(await forceRelease(q.on, "k"), true);
    assertEquals(await q.count(), 0);
    const lock = await acquireLock(q.on, "k", { ttl: TTL, label: "me" });
    q.servers[0].wipe();
    const { id, ...info } = await inspectLock(q.on, "k");
    assertEquals(info, {
      key: "k",
      held: true,
      kind: "exclusive",
      label: "me",
      heldMs: 0,
      leaseMs: 10_000,
      autoExtend: false,
      remainingMs: 10_000,
    });
    // One server has no holder, one has this holder, and the third doesn't reply.
    q.are("well", "well", "down");
    const unsure = await inspectLock(q.on, "k").catch((error) => error);
    assertInstanceOf(unsure, LockBackendError);
    await q.recover();
    assertEquals(await forceRelease(q.on, "k", { id: "another" }), false);
    assertEquals(await forceRelease(q.on, "k", { id }), true);
    assertEquals(await forceRelease(q.on, "k"), false);
    assertEquals(await lock.release(), false);
  },
);

testQuorum(
  "listLocks() skips a server that is down or unresponsive",
  async (q) => {
    const locks = await Promise.all(
      ["lock:a", "lock:b"].map((key) => acquireLock(q.on, key, { ttl: TTL })),
    );
    await settle();
    const list = async () => {
      const keys: string[] = [];
      for await (const { key } of listLocks(q.on, "lock:*")) keys.push(key);
      return keys.sort();
    };
    assertEquals(await list(), ["lock:a", "lock:b"]);
    q.are("down");
    assertEquals(await list(), ["lock:a", "lock:b"]);
    q.are("frozen");
    const listing = list();
    await q.clock.advance(LIMIT_MS);
    assertEquals(await listing, ["lock:a", "lock:b"]);
    q.are("down", "down");
    await assertRejects(list, LockBackendError);
    await q.recover();
    for (const lock of locks) await lock.release();
  },
);

testQuorum(
  "listLocks() reports a lock that the first server has lost",
  async (q) => {
    const lock = await q.acquire();
    await settle();
    q.servers[0].wipe();
    const keys: string[] = [];
    for await (const { key } of listLocks(q.on, "*")) keys.push(key);
    assertEquals(keys, ["k"]);
    await lock.release();
  },
);

testQuorum(
  "listLocks() finds a lock after several slow, empty pages",
  async (q) => {
    const lock = await q.acquire();
    await settle();
    for (const [index, { on }] of q.servers.entries()) {
      on.scanPages = async function* () {
        for (let i = 0; i < 3; i++) {
          await new Promise<void>((done) => {
            q.clock.setTimer(done, LIMIT_MS - 1);
          });
          yield [];
        }
        if (index === 1) yield ["k"];
      };
    }
    const quorum = redlock(q.servers.map((it) => it.on));
    const list = async () => {
      const keys: string[] = [];
      for await (const { key } of listLocks(quorum, "*")) keys.push(key);
      return keys;
    };
    const listing = list();
    for (let i = 0; i < 2 * 3; i++) await q.clock.advance(LIMIT_MS - 1);
    assertEquals(await listing, ["k"]);
    await lock.release();
  },
);

testQuorum("listLocks() omits a key that only one server has", async (q) => {
  const lock = await q.acquire();
  await settle();
  await acquireLock(q.servers[0].on, "k:turn");
  for (const states of [["well"], ["well", "down"]] as const) {
    q.are(...states);
    const keys: string[] = [];
    for await (const { key } of listLocks(q.on, "*")) keys.push(key);
    assertEquals(keys, ["k"]);
  }
  await assertRejects(() => inspectLock(q.on, "k:turn"), LockBackendError);
  await q.recover();
  await lock.release();
});

testQuorum(
  "listLocks() shows a lock whose majority may include a server that is down",
  async (q) => {
    q.are("down");
    const lock = await q.acquire();
    q.are("well", "down");
    const keys: string[] = [];
    for await (const { key } of listLocks(q.on, "*")) keys.push(key);
    assertEquals(keys, ["k"]);
    await q.recover();
    await lock.release();
  },
);

testQuorum(
  "listLocks() closes its scans if the caller stops early",
  async (q) => {
    const lock = await q.acquire();
    await settle();
    let isEnded = false;
    q.servers[0].on.scan = async function* () {
      try {
        yield "k";
        yield "another";
      } finally {
        isEnded = true;
      }
    };
    for await (
      const { key } of listLocks(redlock(q.servers.map((it) => it.on)), "*")
    ) {
      assertEquals(key, "k");
      break;
    }
    await settle();
    assert(isEnded);
    await lock.release();
  },
);
