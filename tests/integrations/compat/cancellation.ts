/** A check for the APIs that retry by themselves. */
import { assertStringIncludes } from "@std/assert";

import { type LockTarget, redlock, releaseAll } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { stub } from "../../support/stub.ts";

/** Asserts that `releaseAll()` cancels `acquire` before its first reply, also on a quorum. */
export async function assertCancelsFirstAttempt(
  acquire: (on: LockTarget) => Promise<unknown>,
): Promise<void> {
  for (const isQuorum of [false, true]) {
    const clock = new FakeClock();
    const never = () => new Promise<never>(() => {});
    const unresponsive = () =>
      stub(memory({ clock }), {
        tryAcquire: never,
        tryAcquireAll: never,
      });
    const on = isQuorum
      ? redlock([unresponsive(), unresponsive(), unresponsive()])
      : unresponsive();
    let message = "";
    acquire(on).catch((error) => message = error.message);
    await settle();
    void releaseAll(on);
    await clock.advance(150);
    assertStringIncludes(message, "releaseAll() was called");
  }
}
