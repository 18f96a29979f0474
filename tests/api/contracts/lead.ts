/** The contract of `lead()` on any backend: one candidate leads, and another takes over. */
import { assertEquals } from "@std/assert";

import {
  acquireLock,
  inspectLock,
  lead,
  type LockTarget,
  releaseAll,
} from "@dreamer/utils/lock";
import { aborted } from "../../support/aborted.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import type { WaitWorld } from "./wait.ts";

const STAYS_SUBSCRIBED = {
  allowTimers: "a waiter stays subscribed for a second",
};

/** Registers the tests, each of which calls `open` once. */
export function leadContract(
  name: string,
  open: () => Promise<WaitWorld & AsyncDisposable>,
): void {
  test(
    `${name}: one candidate leads, and the next takes over when it stops`,
    async () => {
      await using world = await open();
      const key = `lead:${name}`;
      const terms: string[] = [];
      let leaders = 0;
      const startCandidate = (on: LockTarget, label: string) => {
        const abort = new AbortController();
        const ended = lead(on, key, async ({ signal }) => {
          terms.push(label);
          assertEquals(++leaders, 1, "two leaders");
          await aborted(signal);
          // Nobody else may start while the leader winds down.
          await world.pass(20);
          leaders--;
          signal.throwIfAborted();
        }, { ttl: 60, label, signal: abort.signal });
        return { ended, stop: () => abort.abort(new Error("SIGTERM")) };
      };
      const a = startCandidate(world.here.on, "a");
      await until("a leads", () => terms.length === 1);
      const b = startCandidate(world.there.on, "b");
      await until(
        "b waits",
        async () => (await inspectLock(world.here.on, key)).waiting === 1,
      );
      a.stop();
      assertEquals(await a.ended, undefined);
      await until("b leads", () => terms.length === 2);
      assertEquals((await inspectLock(world.here.on, key)).label, "b");
      b.stop();
      assertEquals(await b.ended, undefined);
      assertEquals(terms, ["a", "b"]);
      assertEquals((await inspectLock(world.here.on, key)).held, false);
    },
    STAYS_SUBSCRIBED,
  );

  for (const hasWaited of [false, true]) {
    const leader = hasWaited ? "a former standby" : "the first leader";
    test(
      `${name}: releaseAll() keeps the lock of ${leader} until its function has returned`,
      async () => {
        await using world = await open();
        const { here, there } = world;
        const key = `shutdown:${hasWaited}:${name}`;
        const former = hasWaited &&
          await acquireLock(there.on, key, { ttl: 60 });
        let signal: AbortSignal | undefined;
        let finish = () => {};
        const leading = lead(here.on, key, (lock) => {
          signal = lock.signal;
          return new Promise<void>((resolve) => finish = resolve);
        }, { ttl: 60, label: "stopping" });
        if (former) {
          await world.untilQueued(key, 1);
          await former.release();
        }
        await until("it leads", () => signal !== undefined);

        const releasing = releaseAll(here.on);
        await world.pass(100);
        const { label } = await inspectLock(there.on, key);
        const wasAborted = signal!.aborted;
        finish();
        await Promise.all([releasing, leading]);
        assertEquals([wasAborted, label], [true, "stopping"]);
        assertEquals((await inspectLock(there.on, key)).held, false);
      },
      STAYS_SUBSCRIBED,
    );
  }
}
