/** What happens to a held lock when the machine sleeps or the program is suspended. */
import { assertEquals, assertFalse } from "@std/assert";

import {
  acquireLock,
  LockBackendError,
  LockLostError,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock } from "../../tests/support/time/fake_clock.ts";
import { stall } from "../../tests/support/time/stall.ts";
import { test } from "../../tests/support/test.ts";
import { until } from "../../tests/support/time/until.ts";
import type { RunningCommand } from "../src/child/command.ts";
import {
  listenForSuspension,
  UNCERTAIN_POLL_MS,
} from "../src/child/suspension.ts";
import { storeExitCodeAndRelease } from "../src/commands/keep.ts";
import {
  releaseAndFindLoss,
  waitAndCatchLoss,
} from "../src/lock/acquire_release.ts";
import { watchAndRenewAfterSleep } from "../src/lock/lease_watch.ts";
import process from "../src/system/process.ts";
import { sleep } from "../src/system/timers.ts";

const SLEEPS = [
  { what: "within the lease", leftMs: 10_000, failures: 0 },
  { what: "into the last second of the lease", leftMs: 900, failures: 0 },
  { what: "followed by a brief network failure", leftMs: 60_000, failures: 1 },
];

for (const { what, leftMs, failures } of SLEEPS) {
  test(`a sleep ${what} causes a renewal, and doesn't stop the command`, async () => {
    // This clock stands still, so no regular renewal becomes due.
    const clock = new FakeClock();
    const on = memory({ clock });
    const lock = await acquireLock(on, "k", { ttl: 3_600, autoExtend: true });
    const wholeMs = lock.remainingMs;
    const extend = on.extend.bind(on);
    let renewals = 0;
    on.extend = (request) =>
      renewals++ < failures
        ? Promise.reject(new LockBackendError("k", "no network"))
        : extend(request);
    const reasons: string[] = [];
    const end = watchAndRenewAfterSleep(
      lock,
      20_000,
      (why) => reasons.push(why),
    );
    const { now } = Date;
    try {
      Date.now = () => now() + wholeMs - leftMs;
      clock.stall(1);
      clock.suspend(wholeMs - leftMs);
      await until(
        "the lock is renewed or reported as lost",
        () => lock.remainingMs === wholeMs || reasons[0],
      );
      assertEquals(reasons, []);
    } finally {
      Date.now = now;
      end();
      await lock.release();
    }
  });
}

test("after a sleep beyond the lease, a release without a reply is a loss", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await acquireLock(on, "k");
  on.release = on.inquire = () => new Promise<never>(() => {});
  clock.suspend(60_000);
  assertEquals((await releaseAndFindLoss(lock, 1))?.reason, "unreachable");
});

test("after a sleep beyond the lease, `once` reports a failed release as a loss", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await acquireLock(on, "k");
  on.release = on.inquire = (): Promise<never> =>
    Promise.reject(new LockBackendError("k", "no network"));
  clock.suspend(60_000);
  const loss = await storeExitCodeAndRelease(lock, () => Promise.resolve());
  assertEquals(loss?.reason, "unreachable");
});

test("after Ctrl-Z and a sleep, the command doesn't continue before the server has replied", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const lock = await acquireLock(on, "k");
  on.inquire = () => new Promise(() => {});
  let isResumed = false;
  const suspension = listenForSuspension(lock, "stop");
  suspension.handleCommandStart({
    suspend: () => Promise.resolve(clock.suspend(3_600_000)),
    resume: () => void (isResumed = true),
  } as RunningCommand);
  process.emit("SIGTSTP", "SIGTSTP");
  await sleep(4 * UNCERTAIN_POLL_MS);
  await clock.advance(60_000);
  suspension.stopListening();
  assertFalse(isResumed);
});

test("a reply that arrived while lock-cli was suspended is not a timeout", async () => {
  const loss = new LockLostError("k", "deleted");
  const reply = new Promise((_, reject) =>
    setTimeout(() => {
      stall(700);
      setTimeout(() => reject(loss), 0);
    }, 0)
  );
  assertEquals(await waitAndCatchLoss(reply, 500), loss);
});

test("after a suspension, a request without a reply still times out", async () => {
  const waiting = waitAndCatchLoss(new Promise(() => {}), 10);
  stall(200);
  assertEquals(await waiting, undefined);
});
