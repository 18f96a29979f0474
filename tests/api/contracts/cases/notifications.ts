/** Notifications, on any backend: waiters and observers learn that a lock has passed on. */
import { assert, assertEquals, assertFalse } from "@std/assert";

import { forceRelease, inspectLock, LockLostError } from "@dreamer/utils/lock";
import type { WaitSuite } from "../wait_suite.ts";

/** Registers the cases with waiters. */
export function waitCases({ way, test, soon }: WaitSuite): void {
  for (const how of ["", " with an id"]) {
    test(
      `forceRelease()${how} passes the lock to the next waiter`,
      async (it) => {
        const { wait, hold, here, there, served, untilQueued, key } = it;
        const first = await hold();
        const second = wait(here, { localTurns: 0 });
        await untilQueued(key, 1);
        await first.release();
        // This holder got the lock through the queue, so it can be notified of its loss.
        const holder = await served(second);
        const { signal } = holder;
        const waiting = wait(there);
        await untilQueued(key, 1);
        const { id } = how === ""
          ? { id: undefined }
          : await inspectLock(there.on, key);
        assertEquals(await forceRelease(there.on, key, { id }), true);
        const lock = await served(waiting);
        assert(lock.isAcquired());
        if (way === "notified") {
          await soon(
            it,
            "it is notified",
            () => Promise.resolve(signal.aborted),
          );
          assert(signal.reason instanceof LockLostError);
          assertEquals(signal.reason.reason, "deleted");
          assertFalse(holder.isAcquired());
        }
        assertEquals(await holder.release(), false);
        lock.assertHeld();
        assertEquals(await lock.release(), true);
      },
    );
  }

  test(
    "onEvent reports the wait, and whether the waiter has to poll",
    async (it) => {
      const { wait, hold, observed, served, untilQueued, pass, key } = it;
      const { events } = observed;
      const holder = await hold();
      const waiting = wait(observed, { label: "patient" });
      await untilQueued(key, 1);
      await pass(20);
      await holder.release();
      await (await served(waiting)).release();
      const transitions = events.filter(({ type }) =>
        type !== "push-failed" && type !== "waiting"
      );
      assertEquals(
        transitions.map(({ type, key, label }) => [type, key, label]),
        [["acquired", key, "patient"], ["released", key, "patient"]],
      );
      const positions = events.flatMap((event) =>
        event.type === "waiting" ? [[event.key, event.label, event.place]] : []
      );
      assertEquals(positions, way === "no queue" ? [] : [[key, "patient", 1]]);
      const [acquired] = transitions;
      assert(acquired.type === "acquired" && acquired.tookMs >= 19);
      // On a busy machine, the subscription can open so late that this is reported.
      const failed = events.filter((event) =>
        event.type === "push-failed" &&
        !String(event.error).includes("Subscribing timed out")
      );
      assertEquals(failed.length, way === "polling" ? 1 : 0);
      for (const event of failed) {
        assertEquals([event.key, event.label], [key, "patient"]);
        assert(event.type === "push-failed" && event.error instanceof Error);
      }
    },
  );
}
