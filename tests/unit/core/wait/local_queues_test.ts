/** The waiters of one process are grouped into queues that keep their order. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, type LockOptions } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { LocalQueues } from "../../../../src/core/wait/local_queues.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { test } from "../../../support/test.ts";
import { held, LOST_MS, replace, start } from "./fixtures.ts";
import { assertFew, countReads } from "../../../support/models/fake_servers.ts";

for (const isTaken of [false, true]) {
  const what = isTaken ? "refused" : "granted";
  test(`waiters stay in order if they arrive during a first attempt that is ${what}`, async () => {
    const { clock, on, wait } = start();
    const holder = isTaken ? await acquireLock(on, "k") : undefined;
    // The request and the reply each take 2 ms.
    const pass = () => new Promise<void>((go) => void clock.setTimer(go, 2));
    replace(on, "tryAcquire", (tryAcquire) => async (claim) => {
      await pass();
      const reply = await tryAcquire(claim);
      await pass();
      return reply;
    });
    const order: string[] = [];
    const come = async (label: string, options: LockOptions = {}) => {
      const lock = await wait({ label, ...options });
      order.push(label);
      await lock.release();
    };
    const all = [come("a")];
    await clock.advance(1);
    all.push(come("b"), come("c", { localTurns: 16 }));
    // The lock is released after the refusal, but before its reply arrives.
    await clock.advance(2);
    await holder?.release();
    all.push(come("d"));
    await clock.advance(LOST_MS);
    await Promise.all(all);
    assertEquals(order, ["a", "b", "c", "d"]);
  });
}

test("each waiter with fencing gets its own token, even behind other local waiters", async () => {
  const { on, wait } = start();
  const holder = await acquireLock(on, "k");
  const plain = wait({ localTurns: 16 });
  const fenced = [1, 2].map(() => wait({ localTurns: 16, fencing: true }));
  await settle();
  await holder.release();
  await (await held(plain)).release();
  const tokens: number[] = [];
  for (const waiting of fenced) {
    const lock = await held(waiting);
    tokens.push(lock.fencingToken!);
    await lock.release();
  }
  assert(tokens[0] < tokens[1], `${tokens}`);
});

test("by default, a lease lasts 30 s and a grant serves 32 local waiters", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await acquireLock(on, "k");
  assertEquals(lock.remainingMs, 30_000 * 0.99 - 2);
  // The first 32 waiters share a position, so the one with another label is served after them.
  const order: string[] = [];
  const come = async (label: string) => {
    const lock = await acquireLock(on, "k", { waitMs: Infinity, label });
    order.push(label);
    await lock.release();
  };
  const all = Array.from({ length: 40 }, () => come("many"));
  await settle();
  all.push(come("one"));
  await settle();
  await lock.release();
  await clock.advance(1_000);
  await Promise.all(all);
  assertEquals(order.indexOf("one"), 32);
});

test("the queues of labels that are no longer used are dropped", () => {
  const queues = new LocalQueues();
  const caller = { localTurns: 32, settings: { fencing: false } };
  for (let i = 0; i < 1_000; i++) {
    queues.findOrCreate("k", caller as never, `${i}`, 0);
  }
  assert(queues.listAll().length < 100, `${queues.listAll().length}`);
});

const MANY = 200;
const keys = Array.from({ length: MANY }, (_, i) => `k${i}`);

test("a waiter doesn't scan the queues of other labels", () => {
  const queues = new LocalQueues();
  const caller = { localTurns: 32, settings: { fencing: false } } as never;
  const join = (label: string) => {
    const queue = queues.findOrCreate("k", caller, label, 0);
    queue.waiters.push(caller);
    return queue;
  };
  const all = keys.map(join);
  const looks = countReads(all[0], "label");
  assert(keys.every((label, i) => join(label) === all[i]));
  assertFew(looks);
});
