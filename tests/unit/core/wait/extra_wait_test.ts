/** A lock stays in use when calls for it arrive faster than it can be passed on. */
import { assert, assertEquals } from "@std/assert";

import {
  acquireLock,
  type Backend,
  type LockOptions,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { pause } from "../../../../src/core/util/clock.ts";
import { ExtraWait } from "../../../../src/core/wait/extra_wait.ts";
import { waitManagerOf } from "../../../../src/core/wait/wait_manager.ts";
import { FakeClock } from "../../../support/time/fake_clock.ts";
import { test } from "../../../support/test.ts";
import { seededRandom } from "../../../support/random.ts";

const SEED = 1;
const ROUND_TRIP_MS = 40;
const WAIT_MS = 500;

/** A server whose queue is a round trip away. */
function distant(clock: FakeClock): Backend {
  const on: Backend = memory({ clock });
  const queue = on.queue!;
  const way = () => pause(clock, ROUND_TRIP_MS / 2);
  const far = <T>(send: () => T) => way().then(send).finally(way);
  const { enqueue, release, withdraw } = queue;
  queue.enqueue = async (...args) =>
    await far(() => enqueue.apply(queue, args));
  queue.release = async (...args) =>
    await far(() => release.apply(queue, args));
  queue.withdraw = (...args) => void far(() => withdraw.apply(queue, args));
  const { discard } = on;
  on.discard = (...args) => void far(() => discard.apply(on, args));
  const driver = waitManagerOf(on, queue);
  const { onNotified } = driver;
  driver.onNotified = (it) =>
    void way().then(() => onNotified.call(driver, it));
  driver.random = seededRandom(SEED);
  return on;
}

/**
 * Makes a call every 25 ms for 6 s behind a holder. Returns how long each took, and whether it got
 * the lock.
 */
async function rush(
  clock: FakeClock,
  on: Backend,
  optionsOf: (i: number) => LockOptions,
  takenS = 1,
) {
  await acquireLock(on, "k", { ttl: takenS });
  const calls = [];
  for (let i = 0; i < 240; i++) {
    const calledAt = clock.now();
    const options = { ...optionsOf(i), waitMs: WAIT_MS, throwOnFail: false };
    calls.push(
      withLock(on, "k", () => true, options).then((hasRun) => ({
        hasRun,
        ms: clock.now() - calledAt,
      })),
    );
    await clock.advance(25);
  }
  await clock.advance(6_000);
  return await Promise.all(calls);
}

const KINDS: Record<string, (i: number) => LockOptions> = {
  "fencing": () => ({ fencing: true }),
  "different labels": (i) => ({ label: `${i}` }),
  "different ttls": (i) => ({ ttl: 10 + i }),
};

for (const [name, optionsOf] of Object.entries(KINDS)) {
  test(`the lock stays in use under an overload of calls with ${name} (seed ${SEED})`, async () => {
    const clock = new FakeClock();
    const calls = await rush(clock, distant(clock), optionsOf);
    const count = calls.slice(80, 200).filter(({ hasRun }) => hasRun).length;
    assert(count >= 30, `${count} of 120 have run`);
    const refusedMs = calls.filter(({ hasRun }) => !hasRun).map(({ ms }) => ms);
    assert(Math.min(...refusedMs) >= WAIT_MS - 1);
    assert(Math.max(...refusedMs) <= 2 * WAIT_MS + ROUND_TRIP_MS);
  });
}

test("waiters give up on time again after the overload", async () => {
  const clock = new FakeClock();
  const on = distant(clock);
  await rush(clock, on, KINDS.fencing);
  const calls = await rush(clock, on, KINDS.fencing, 60);
  assertEquals(
    calls.filter(({ ms }) => Math.round(ms) !== WAIT_MS),
    [],
  );
});

test(`overtime spreads the deadlines of waiters, even if their waitMs is short (seed ${SEED})`, () => {
  const extraWait = new ExtraWait(seededRandom(SEED));
  extraWait.roundTripMs = 100;
  for (const owner of ["a", "b"]) {
    extraWait.recordGrantIfAlreadyWithdrawn(
      "k",
      { owner, state: "over", requests: {} } as never,
      0,
    );
  }
  const waiters = Array.from(
    { length: 1_000 },
    () => ({ deadline: 0, waitMs: 200, replyMs: 4_000 }),
  );
  extraWait.extendDeadlinesAfterLateGrants({ key: "k", waiters } as never, 0);
  const deadlines = waiters.map(({ deadline }) => deadline);
  assertEquals(Math.max(...deadlines), 200);
  assert(new Set(deadlines).size > 950);
});
