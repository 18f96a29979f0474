/** A callback waits for the previous one to stop if that one lost the lock in the same process. */
import { assertEquals, assertInstanceOf, assertRejects } from "@std/assert";

import {
  acquireLock,
  forceRelease,
  LockLostError,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { runtime } from "../../../support/processes/process.ts";
import { test } from "../../../support/test.ts";

const WAIT = { ttl: 30, waitMs: 60_000 };

/** Lets time pass until `job` has ended. */
async function ended(clock: FakeClock, job: Promise<unknown>): Promise<void> {
  let isOver = false;
  const end = job.finally(() => isOver = true);
  // Under Bun, the second job first reads a file to see whether the first job awaits it.
  while (!isOver) await clock.advance(1_000);
  await end;
}

/** Starts two jobs and force-releases the lock of the first, which takes `stopMs` to stop. */
async function freed(stopMs: number) {
  const clock = new FakeClock();
  const on = memory({ clock });
  const steps: string[] = [];
  const job = (name: string, ms: number) =>
    withLock(on, "k", async ({ signal }) => {
      steps.push(`${name} begins`);
      await new Promise<void>((done) => {
        const stop = () => clock.setTimer(done, stopMs);
        if (name === "first") signal.addEventListener("abort", stop);
        else clock.setTimer(done, ms);
      });
      steps.push(`${name} ends`);
    }, WAIT);
  const first = assertRejects(() => job("first", Infinity), LockLostError);
  await clock.advance(1);
  const second = job("second", 10);
  await clock.advance(1);
  assertEquals(await forceRelease(on, "k"), true);
  return { clock, on, steps, first, second };
}

test("after forceRelease() the next job of the process waits for the previous one to stop", async () => {
  const { clock, steps, first, second } = await freed(5_000);
  await ended(clock, Promise.all([first, second]));
  const order = ["first begins", "first ends", "second begins", "second ends"];
  assertEquals(steps, order);
});

test("a job that does not stop delays the next one by half a lease", async () => {
  const { clock, steps, first, second } = await freed(3_600_000);
  await clock.advance(14_000);
  assertEquals(steps, ["first begins"]);
  await ended(clock, second);
  assertEquals(steps, ["first begins", "second begins", "second ends"]);
  await clock.advance(3_600_000);
  await first;
});

test("a job that never stops doesn't delay a job that starts half a lease after the loss", async () => {
  const { clock, on, first, second } = await freed(3_600_000);
  await ended(clock, second);
  const calledAt = clock.now();
  const third = withLock(on, "k", () => clock.now(), WAIT);
  await clock.advance(3_600_000);
  await first;
  assertEquals(await third, calledAt);
});

test("a job that polls isAcquired() has time to stop after a stall", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const steps: string[] = [];
  const options = { ...WAIT, maxHoldMs: 20_000 };
  const first = withLock(on, "k", async (lock) => {
    while (lock.isAcquired()) await pause(clock, 10);
    await pause(clock, 100);
    steps.push("first ends");
  }, options).catch(() => {});
  await clock.advance(1);
  clock.stall(60_000);
  const second = withLock(on, "k", () => steps.push("second begins"), options);
  await ended(clock, Promise.all([first, second]));
  assertEquals(steps, ["first ends", "second begins"]);
});

test("a stall does not count towards the time that a job has to stop", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const steps: string[] = [];
  const first = withLock(on, "k", async ({ signal }) => {
    await new Promise((done) => signal.addEventListener("abort", done));
    await pause(clock, 100);
    steps.push("first ends");
  }, WAIT).catch(() => {});
  await clock.advance(1);
  clock.stall(60_000);
  const second = withLock(on, "k", () => steps.push("second begins"), WAIT);
  await ended(clock, Promise.all([first, second]));
  assertEquals(steps, ["first ends", "second begins"]);
});

test("releaseAll() ends a call that waits for the previous job to stop", async () => {
  const { clock, on, first, second } = await freed(3_600_000);
  const outcome = second.catch((error) => error.name);
  await clock.advance(1_000);
  await releaseAll(on, { force: true });
  await clock.advance(1);
  assertEquals(await Promise.race([outcome, settle()]), "LockLostError");
  await clock.advance(3_600_000);
  await first;
});

// Bun doesn't reveal immediately who awaits a call, so there the inner call waits for half a lease.
test("a job that lost its lock may acquire it again", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const again = withLock(on, "k", async (lock) => {
    await forceRelease(on, "k");
    const result = await withLock(on, "k", () => "again", WAIT);
    assertInstanceOf(lock.signal.reason, LockLostError);
    return result;
  }).catch((error) => error);
  await clock.advance(runtime === "bun" ? 15_000 : 0);
  assertInstanceOf(await again, LockLostError);
});

test("a call whose first key was deleted while it waited does not disturb that key's new holder", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const other = await acquireLock(on, "b", WAIT);
  // Acquire the keys one at a time, like in a Cluster.
  on.tryAcquireAll = undefined;
  const stale = withLock(on, ["a", "b"], () => "ran", WAIT)
    .catch((error) => error);
  await clock.advance(20);
  const { owner } = await on.inspect!("a");
  assertEquals(await on.release({ key: "a", owner: owner! }), "done");
  await withLock(on, "a", async ({ signal }) => {
    await other.release();
    await ended(clock, stale);
    assertEquals(signal.aborted, false);
  }, { ttl: 600 });
  assertInstanceOf(await stale, LockLostError);
});
