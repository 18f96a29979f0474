/**
 * A call looks at no more of a process's locks if there are many. Otherwise thousands of calls
 * block the event loop until locks are lost. Looks are counted, as time says little.
 */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  type DistributedLock,
  forceRelease,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Holders } from "../../../src/backends/memory/holders.ts";
import { Requests } from "../../../src/backends/memory/requests.ts";
import { CallerQueues } from "../../../src/core/wait/caller_queues.ts";
import { locksOf } from "../../../src/distributed_lock.ts";
import { claimOf } from "../../support/direct.ts";
import { FakeClock, settle } from "../../support/fake_clock.ts";
import { test } from "../../support/test.ts";

const MANY = 200;
const keys = Array.from({ length: MANY }, (_, i) => `k${i}`);

/** Counts how often `object[name]` is read from now on. */
function countReads<T>(object: T, name: keyof T) {
  const value = object[name];
  const reads = { count: 0 };
  Object.defineProperty(object, name, { get: () => (reads.count++, value) });
  return reads;
}

const looksAt = (lock: DistributedLock, name: "key" | "owner") =>
  countReads(locksOf(lock)[0].claim, name);

function assertFew({ count }: { count: number }) {
  assert(count < 10, `${count} looks for ${MANY} calls`);
}

for (const sharing of [{ shared: true }, { permits: 2 * MANY }]) {
  for (const waitMs of [0, Infinity]) {
    const [option] = Object.keys(sharing);
    test(`a holder with ${option} and waitMs ${waitMs} looks at no other`, async () => {
      const on = memory({ clock: new FakeClock() });
      const options = { ...sharing, waitMs };
      await withLock(on, "k", async (first) => {
        const looks = looksAt(first, "key");
        for (const _ of keys) await withLock(on, "k", () => {}, options);
        assertFew(looks);
      }, options);
    });
  }
}

test("a refusal looks at no lock on another key", async () => {
  const on = memory({ clock: new FakeClock() });
  const locks = await Promise.all(keys.map((key) => acquireLock(on, key)));
  const looks = looksAt(locks[0], "key");
  for (const key of keys) {
    assert((await acquireLock(on, key).catch((error) => error)).isHeldHere);
  }
  assertFew(looks);
});

test("isHeldHere stays right while many locks come and go", async () => {
  const on = memory({ clock: new FakeClock() });
  const isHeldHere = async (key: string) =>
    (await acquireLock(on, key).catch((error) => error)).isHeldHere;
  for (const round of ["a", "b"]) {
    const locks = [];
    for (const key of keys) {
      locks.push(await acquireLock(on, round + key));
      assertEquals(await isHeldHere(round + key), true);
    }
    for (const lock of locks) {
      assertEquals(await isHeldHere(lock.key), true);
      await lock.release();
      await on.tryAcquire(claimOf(lock.key));
      assertEquals(await isHeldHere(lock.key), false);
    }
  }
});

test("a release by force looks at no other lock", async () => {
  const on = memory({ clock: new FakeClock() });
  const formers = await Promise.all(keys.map((key) => acquireLock(on, key)));
  const waiting = keys.map((key) => acquireLock(on, key, { waitMs: 1_000 }));
  await settle();
  for (const former of formers) await former.release();
  const [first, ...others] = await Promise.all(waiting);
  const looks = looksAt(first, "owner");
  for (const lock of others) {
    await forceRelease(on, lock.key);
    assert(lock.signal.aborted);
  }
  assertFew(looks);
  assert(first.isAcquired());
  await releaseAll(on);
});

test("a waiter looks at no queue with another label", () => {
  const queues = new CallerQueues();
  const caller = { localTurns: 32, terms: { fencing: false } } as never;
  const join = (label: string) => {
    const queue = queues.find("k", caller, label, 0);
    queue.waiters.push(caller);
    return queue;
  };
  const all = keys.map(join);
  const looks = countReads(all[0], "label");
  assert(keys.every((label, i) => join(label) === all[i]));
  assertFew(looks);
});

test("memory() looks at no other holder before a lease may be over", () => {
  const holders = new Holders();
  const first = { since: 0, expiresAt: 500 };
  const looks = countReads(first, "expiresAt");
  holders.set("first", first);
  for (const [now, owner] of keys.entries()) {
    holders.expire(now);
    holders.set(owner, { since: now, expiresAt: 1_000 + now });
  }
  for (const _ of keys) assertEquals(holders.ends, { first: 500, last: 1_199 });
  assertFew(looks);
  holders.setEnd("k199", 300);
  holders.expire(300);
  assertEquals(holders.ends, { first: 500, last: 1_198 });
});

test("memory() finds a request without a look at the first", () => {
  const requests = new Requests();
  for (const [i, owner] of keys.entries()) {
    // Two have each ticket.
    requests.add({
      ...claimOf("k"),
      owner,
      fencing: false,
      ticket: i >> 1,
      since: 0,
    });
  }
  const looks = countReads(requests.all[0], "owner");
  assertEquals(keys.map((owner) => requests.indexOf(owner)), [...keys.keys()]);
  assertFew(looks);
});
