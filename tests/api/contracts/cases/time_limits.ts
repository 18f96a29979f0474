/** Time limits, on any backend: `waitMs` and `signal` end a wait. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertStrictEquals,
} from "@std/assert";

import { acquireLock, LockNotAcquiredError } from "@dreamer/utils/lock";
import { isFree, TTL, type WaitSuite } from "../wait_suite.ts";

/** Registers the cases with waiters. */
export function waitCases({ hasQueue, test }: WaitSuite): void {
  test(
    "a waiter gives up after waitMs, and leaves the queue",
    async (it) => {
      const { hold, here, observed, served, untilQueued, key, hasFakeClock } =
        it;
      const holder = await hold();
      const options = { waitMs: 400, localTurns: 0, ttl: TTL };
      const errorMessage = "busy";
      const first = acquireLock(here.on, key, { ...options, errorMessage });
      // On a busy machine, the waiter may give up before the test sees it in the queue.
      await Promise.race([untilQueued(key, 1), first.catch(() => {})]);
      const second = acquireLock(observed.on, key, {
        ...options,
        throwOnFail: false,
      });
      const error = await assertRejects(
        () => served(first),
        LockNotAcquiredError,
      );
      assertEquals([error.message, error.key], [errorMessage, key]);
      const { retryAfterMs, place } = error;
      // A busy server may not have reported the position before the wait ended.
      const hasPosition = hasQueue && (hasFakeClock || place !== undefined);
      if (hasPosition) {
        assert(retryAfterMs! > 0 && retryAfterMs! <= 1_000, `${retryAfterMs}`);
      }
      assertEquals(place, hasPosition ? 1 : undefined);
      assertStrictEquals(await served(second), null);
      const refusal = observed.events.find(({ type }) => type === "refused");
      assert(refusal?.type === "refused");
      // The first waiter may have left before the second one's last poll.
      if (hasPosition) assert([1, 2, undefined].includes(refusal.place));
      // A real timer can fire up to a millisecond early.
      assert(refusal.tookMs >= 399, `${refusal.tookMs} ms`);
      await untilQueued(key, 0);
      holder.assertHeld();
      assertEquals(await holder.release(), true);
      assert(await isFree(it), "granted to a waiter that had left");
    },
  );

  test("an abort ends the wait with the signal's reason", async (it) => {
    const { wait, hold, here, there, untilQueued, key } = it;
    const holder = await hold();
    const abort = new AbortController();
    const reason = { why: "enough" };
    const { signal } = abort;
    const all = [here, there].map((side) =>
      wait(side, { waitMs: Infinity, signal })
        .then(() => "served", (error) => error)
    );
    await untilQueued(key, 2);
    abort.abort(reason);
    for (const outcome of all) assertStrictEquals(await outcome, reason);
    await untilQueued(key, 0);
    assertEquals(await holder.release(), true);
    assert(await isFree(it), "granted to a waiter that had left");
  });

  test("a call with an aborted signal does not wait", async (it) => {
    const { wait, hold, here, untilQueued, key } = it;
    const holder = await hold();
    const reason = new Error("before");
    const signal = AbortSignal.abort(reason);
    const outcome = await wait(here, { signal }).catch((error) => error);
    assertStrictEquals(outcome, reason);
    await untilQueued(key, 0);
    assertEquals(await holder.release(), true);
    assertStrictEquals(
      await wait(here, { signal }).catch((error) => error),
      reason,
      "a free key is refused too",
    );
    assert(await isFree(it));
  });

  test("waitMs: Infinity waits for as long as it takes", async (it) => {
    const { wait, hold, there, pass, untilQueued, served, key } = it;
    const holder = await hold();
    let isServed = false;
    const waiting = wait(there, { waitMs: Infinity });
    waiting.then(() => isServed = true, () => {});
    await untilQueued(key, 1);
    await pass(100);
    assertFalse(isServed);
    await holder.release();
    assertEquals(await (await served(waiting)).release(), true);
  });
}
