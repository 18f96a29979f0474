/** What `once` makes of a lease that is longer than the rest of `--keep`. */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  forceRelease,
  inspectLock,
  LockBackendError,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres } from "@dreamer/utils/lock/postgres";
import { FakeClock } from "../../tests/support/fake_clock.ts";
import { FakeTimers } from "../../tests/support/fake_timers.ts";
import { test } from "../../tests/support/test.ts";
import { until } from "../../tests/support/until.ts";
import { keep, whenReady } from "../src/commands/keep.ts";
import { after } from "../src/timers.ts";

const HELD = { ttl: 600, autoExtend: true };
const store = () => Promise.resolve();

test("a short rest does not become a whole lease at a distant server", async () => {
  const on = memory();
  const extend = on.extend.bind(on);
  on.extend = (...args) => extend(...args).finally(() => after(250));
  const lock = await acquireLock(on, "k", HELD);
  assertEquals(await keep(on, lock, 500, store), undefined);
  await until("it is free", async () => !(await inspectLock(on, "k")).held);
});

test("a start in the last part of --keep finds a lease that ends with it", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await acquireLock(on, "k", HELD);
  assertEquals(await keep(on, lock, 700, store), undefined);
  const { remainingMs } = await inspectLock(on, "k");
  assert(remainingMs !== undefined && remainingMs <= 700, `${remainingMs} ms`);
});

test("a lease that could not be shortened is kept long enough", async () => {
  const on = memory();
  on.extend = () => Promise.reject(new LockBackendError("k", "No answer"));
  const lock = await acquireLock(on, "k", HELD);
  assertEquals(await keep(on, lock, 60_000, store), undefined);
});

test("a loss is reported though --keep ends before the lease is shortened", async () => {
  const on = memory({ clock: new FakeClock() });
  const lock = await acquireLock(on, "k", HELD);
  await forceRelease(on, "k");
  await using _next = await acquireLock(on, "k");
  const loss = await keep(on, lock, 1, () => after(5));
  await lock.release();
  assertEquals(loss?.reason, "taken");
});

test("the exit code is stored though the first extension had no answer", async () => {
  const on = memory({ clock: new FakeClock() });
  const lock = await acquireLock(on, "k", { ttl: 30, autoExtend: true });
  const { extend } = on;
  let failures = 2;
  on.extend = () => {
    if (--failures === 0) on.extend = extend;
    return Promise.reject(new LockBackendError("k", "No answer"));
  };
  let stored = 0;
  const loss = await keep(on, lock, 29_900, () => Promise.resolve(stored++));
  assertEquals([loss, stored], [undefined, 1]);
  await lock.release();
});

test("a lease is shortened though the clock was set meanwhile", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await acquireLock(on, "k", HELD);
  const { inquire } = on;
  on.inquire = (hold) => {
    on.inquire = inquire;
    return on.inquire(hold).finally(() => clock.stepWall(3_600_000));
  };
  assertEquals(await keep(on, lock, 700, store), undefined);
  const { remainingMs } = await inspectLock(on, "k");
  assert(remainingMs !== undefined && remainingMs <= 700, `${remainingMs} ms`);
});

test("a pooler that is full is asked again", async () => {
  const on = memory({ clock: new FakeClock() });
  const lock = await acquireLock(on, "k", HELD);
  const { extend } = on;
  on.extend = (claims) => {
    on.extend = extend;
    const cause = new Error("no more connections allowed (max_client_conn)");
    const pool = () => Promise.reject(Object.assign(cause, { code: "08P01" }));
    return postgres({ query: pool, connect: pool, totalCount: 0 })
      .extend(claims);
  };
  assertEquals(await keep(on, lock, 3_600_000, store), undefined);
});

test("a server has its 10 s after a silent connection was given up", async () => {
  const clock = FakeTimers.install({
    toFake: ["setTimeout", "clearTimeout", "performance"],
  });
  try {
    const begunAt = clock.now;
    let isDone = false;
    // As extend(): it gives up after 5 s, and the next waits behind it for the connection.
    void whenReady(async () => {
      if (clock.now - begunAt > 19_000) return void (isDone = true);
      await after(clock.now - begunAt < 10_000 ? 5_000 : 0);
      throw new LockBackendError("k", "No answer");
    });
    await clock.tickAsync(20_000);
    assert(isDone);
  } finally {
    clock.uninstall();
  }
});
