/** A command that shortens a lease does not undo an extension that was asked for after it. */
import { assert, assertEquals } from "@std/assert";

import { memory } from "@dreamer/utils/lock/memory";
import { Lock } from "@dreamer/utils/lock/upstash";
import { claimOf, direct } from "../support/direct.ts";
import { FakeClock, settle } from "../support/fake_clock.ts";
import { type RedisServer, startRedis } from "../support/redis_server.ts";
import { after, before, test } from "../support/test.ts";
import { until } from "../support/until.ts";

let server: RedisServer;
before(async () => void (server = await startRedis()));
after(() => server.stop());

/** A lock for a minute, and its scripts since. That with the number `lateNth` is kept back. */
async function start(key: string, lateNth = 0, more = {}) {
  const copies: (() => Promise<unknown>)[] = [];
  let isHeld = false;
  let deliver = () => {};
  const late = new Promise<void>((go) => deliver = go);
  const backend = direct(server, {
    ...more,
    eval(lua, keys, args) {
      const send = () =>
        server.command("EVAL", lua, keys.length, ...keys, ...args);
      if (!isHeld) return send();
      return copies.push(send) === lateNth ? late.then(send) : send();
    },
  });
  const claim = claimOf(key);
  isHeld = (await backend.tryAcquire(claim)).granted;
  const assertLong = async () => {
    const leftMs = Number(await server.command("PTTL", key));
    assert(leftMs > 20_000, `${leftMs} ms are left`);
  };
  return { backend, claim, copies, deliver, assertLong };
}

// A quorum goes on while one of its servers has not answered.
for (const nth of [1, 2]) {
  for (const ttlMs of [50_000, 90_000]) {
    test(`step ${nth} of a shortening comes after an extension to ${ttlMs} ms`, async () => {
      const { backend, claim, copies, deliver, assertLong } = await start(
        `step:${nth}:${ttlMs}`,
        nth,
      );
      const shortening = backend.shorten({ ...claim, ttlMs: 10_000 });
      await until("it is sent", () => copies.length === nth);
      assertEquals(await backend.extend([{ ...claim, ttlMs }], true), ["done"]);
      deliver();
      await shortening;
      await assertLong();
    });
  }
}

test("a late copy does not shorten a lease that was given its former end again", async () => {
  const { backend, claim, copies, assertLong } = await start("back");
  await backend.prolong(claim, -45_000);
  const shortening = copies.splice(0);
  await backend.prolong(claim, 45_000);
  for (const copy of shortening) await copy();
  await assertLong();
});

test("extensions of @upstash/lock add up, also if the first is slow", async () => {
  let stalled = Promise.resolve();
  const redis = async (words: string[]) => {
    await stalled;
    return await server.command(...words);
  };
  const lock = new Lock({ id: "sum", redis, lease: 3_000 });
  await lock.acquire();
  await lock.extend(20_000);
  // After a third of its `lease`, the next extension would not wait for it.
  stalled = new Promise((go) => setTimeout(go, 1_100));
  await Promise.all([lock.extend(100_000), lock.extend(100_000)]);
  assert(Number(await server.command("PTTL", "sum")) > 200_000);
  await lock.release();
});

test("an extension of @upstash/lock does not wait long for one that hangs", async () => {
  const clock = new FakeClock();
  const redis = memory({ clock });
  const lock = new Lock({ id: "k", redis, lease: 3_000 });
  await lock.acquire();
  const { prolong } = redis;
  redis.prolong = () => (redis.prolong = prolong, new Promise(() => {}));
  void lock.extend(1_000);
  const extending = lock.extend(10_000);
  await clock.advance(4_000);
  assertEquals(await extending, true);
});

test("a shortening does not reach the next hold of the same owner", async () => {
  const { backend, claim, deliver, assertLong } = await start("again", 1);
  const shortening = backend.shorten({ ...claim, ttlMs: 10_000 });
  await settle();
  await backend.release(claim);
  await backend.tryAcquire(claim);
  deliver();
  await shortening;
  await assertLong();
});

test("a shortening is overtaken while a client of four methods is tried out", async () => {
  const get = (key: string) => server.command("GET", key);
  const { backend, claim, assertLong } = await start("four", 0, { get });
  await Promise.all([
    backend.shorten({ ...claim, ttlMs: 10_000 }),
    backend.extend([claim], true),
  ]);
  await assertLong();
});

test("a shortening is overtaken while it finds out that TIME is refused", async () => {
  const { backend, claim, assertLong } = await start("no time");
  await server.command("ACL", "SETUSER", "default", "-time");
  try {
    await Promise.all([
      backend.shorten({ ...claim, ttlMs: 10_000 }),
      backend.extend([claim], true),
    ]);
  } finally {
    await server.command("ACL", "SETUSER", "default", "+time");
  }
  await assertLong();
});

// MIGRATE carries what is left of a lease, so its end is later by the time that the move took.
for (const when of ["before", "between two copies of"]) {
  test(`a lease grows by as much as was asked if its key moves ${when} the write`, async () => {
    let hasMoved = false;
    const backend = direct(server, {
      async eval(lua, keys, args) {
        const send = () =>
          server.command("EVAL", lua, keys.length, ...keys, ...args);
        if (hasMoved || !/^\d{13}$/.test(args[1])) return await send();
        hasMoved = true;
        if (when !== "before") await send();
        await server.command("PEXPIRE", when, await leftMs() + 50);
        return await send();
      },
    });
    const leftMs = async () => Number(await server.command("PTTL", when));
    const claim = claimOf(when);
    await backend.tryAcquire(claim);
    await backend.prolong(claim, 1_000_000);
    assertEquals([hasMoved, Math.round(await leftMs() / 1_000_000)], [true, 1]);
  });
}
