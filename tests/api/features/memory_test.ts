/** `memory()` passes the lock contract, and behaves like a Redis server. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, listLocks } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { lockContract } from "../contracts/lock.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { test } from "../../support/test.ts";

const noKeys = () => Promise.resolve(0);

lockContract("memory", () => {
  const clock = new FakeClock();
  return Promise.resolve({
    on: memory({ clock }),
    pass: (ms: number) => clock.advance(ms),
    keysLeft: noKeys,
    [Symbol.asyncDispose]() {
      assertEquals(clock.pending, 0, "timers left behind");
      return Promise.resolve();
    },
  });
}, { hasFakeClock: true });

test("memory() matches brackets in a pattern as Redis does", async () => {
  const on = memory();
  const names = [..."abdz5]-"];
  for (const name of names) await acquireLock(on, `l:${name}`);
  const found = async (pattern: string) => {
    const keys: string[] = [];
    for await (const { key } of listLocks(on, pattern)) keys.push(key);
    return keys.map((key) => key.slice(2)).sort().join("");
  };
  // Redis 7.0 returns these results.
  assertEquals(await found("l:[z-a]"), "abdz");
  assertEquals(await found("l:[\\d]"), "d");
  assertEquals(await found("l:[\\w]"), "");
  assertEquals(await found("l:[\\]]"), "]");
  assertEquals(await found("l:[^a-d]"), "-5]z");
});

test("each memory() has its own locks", async () => {
  const [here, there] = [memory(), memory()];
  await acquireLock(here, "k");
  await acquireLock(there, "k");
});

test("memory() forgets expired locks that nobody uses again", async () => {
  const clock = new FakeClock();
  // The backend's state is private, so record every Map that it writes to.
  const maps = new Set<Map<unknown, unknown>>();
  const { set } = Map.prototype;
  Map.prototype.set = function (...entry) {
    maps.add(this);
    return set.apply(this, entry);
  };
  try {
    const here = memory({ clock });
    for (let i = 0; i < 10_000; i++) {
      await acquireLock(here, `k${i}`, { ttl: 1 });
      clock.stall(100);
    }
    const last = await acquireLock(here, "k9999", { throwOnFail: false });
    assertEquals(last, null, "it forgot one that is held");
  } finally {
    Map.prototype.set = set;
  }
  const most = Math.max(...[...maps].map(({ size }) => size));
  assert(most > 0 && most < 5_000, `${most} are kept`);
});

test("memory() keeps held locks when it forgets expired ones", async () => {
  const on = memory();
  for (let i = 0; i < 200; i++) await acquireLock(on, `k${i}`);
  assertEquals(await acquireLock(on, "k0", { throwOnFail: false }), null);
});

test("memory() never lowers a fencing token, and a renewal never shortens a lease", async () => {
  const on = memory({ clock: new FakeClock(0) });
  const claim = { key: "k", owner: "o", ttlMs: 1_000 };
  await on.tryAcquire({ ...claim, ttlMs: 60_000 });
  for (const token of [70, 7]) {
    assertEquals(await on.raiseFence!(claim, token), "done");
  }
  assertEquals((await on.inspect!("k")).fencingToken, 70);
  assertEquals(await on.extend([claim], true), ["done"]);
  assertEquals((await on.inspect!("k")).leftMs, 60_000);
  assertEquals(await on.extend([claim]), ["done"]);
  assertEquals((await on.inspect!("k")).leftMs, 1_000);
});

test("memory() does not shorten a lease when its owner repeats the attempt", async () => {
  const on = memory({ clock: new FakeClock() });
  const claim = { key: "k", owner: "o", ttlMs: 60_000 };
  for (const [ttlMs, leftMs] of [[60_000, 60_000], [1_000, 60_000]]) {
    assertEquals((await on.tryAcquire({ ...claim, ttlMs })).granted, true);
    assertEquals((await on.inspect!("k")).leftMs, leftMs);
  }
  await on.tryAcquire({ ...claim, ttlMs: 90_000 });
  assertEquals((await on.inspect!("k")).leftMs, 90_000);
});

test("memory() adds the exact time to a lease, even if the process stalls meanwhile", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const claim = { key: "k", owner: "o", ttlMs: 2_000 };
  await on.tryAcquire(claim);
  const now = clock.now.bind(clock);
  clock.now = () => (clock.stall(5), now());
  await on.prolong!(claim, 1_500);
  clock.now = now;
  assertEquals(now() + (await on.inquire(claim)).leftMs, 3_500);
});
