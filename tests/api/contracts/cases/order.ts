/** Order, on any backend with a queue: waiters are served in order of arrival. */
import { assert, assertEquals, assertStrictEquals } from "@std/assert";

import { recordAndRelease, type WaitSuite } from "../wait_suite.ts";

/** Registers the cases with waiters. */
export function waitCases({ hasQueue, test }: WaitSuite): void {
  if (!hasQueue) return;

  for (const localTurns of [16, 2, 0]) {
    test(
      `waiters are served in order, with localTurns: ${localTurns}`,
      async (it) => {
        const { wait, hold, here, served, untilQueued, key } = it;
        const holder = await hold();
        const order: string[] = [];
        const all: Promise<void>[] = [];
        for (const who of "abcdefgh") {
          all.push(
            wait(here, { localTurns }).then(recordAndRelease(order, who)),
          );
          await untilQueued(key, localTurns === 0 ? all.length : 1);
        }
        await holder.release();
        await served(Promise.all(all));
        assertEquals(order.join(""), "abcdefgh");
      },
    );
  }

  test(
    "two clients are served in order of arrival, with localTurns: 0",
    async (it) => {
      const { wait, hold, here, there, served, untilQueued, key } = it;
      const holder = await hold();
      const order: string[] = [];
      const all: Promise<void>[] = [];
      for (const who of "abcdefgh") {
        const side = all.length % 2 === 0 ? here : there;
        all.push(
          wait(side, { localTurns: 0 }).then(recordAndRelease(order, who)),
        );
        await untilQueued(key, all.length);
      }
      await holder.release();
      await served(Promise.all(all));
      assertEquals(order.join(""), "abcdefgh");
    },
  );

  test(
    "a client serves at most localTurns of its waiters while another client waits",
    async (it) => {
      const { wait, hold, here, there, served, untilQueued, key } = it;
      const holder = await hold();
      const order: string[] = [];
      const few = Array.from(
        { length: 9 },
        () => wait(here, { localTurns: 3 }).then(recordAndRelease(order, "h")),
      );
      await untilQueued(key, 1);
      const other = wait(there, { localTurns: 3 }).then(
        recordAndRelease(order, "t"),
      );
      await untilQueued(key, 2);
      await holder.release();
      await served(Promise.all([...few, other]));
      const at = order.indexOf("t");
      assert(at >= 1 && at <= 3, order.join(""));
    },
  );

  for (const how of ["pass", "stall"] as const) {
    test(
      `after a long hold, the lock goes to the other client (${how})`,
      async (it) => {
        const { wait, hold, here, there, served, untilQueued, key } = it;
        const holder = await hold();
        const order: string[] = [];
        const ours = [wait(here), wait(here), wait(here)];
        await untilQueued(key, 1);
        const theirs = wait(there);
        await untilQueued(key, 2);
        for (const waiting of [...ours, theirs]) {
          waiting.then(() => order.push(waiting === theirs ? "t" : "h"));
        }
        await holder.release();
        const first = await served(ours[0]);
        await it[how](30);
        assertEquals(order, ["h"]);
        await first.release();
        const second = await served(Promise.race([...ours.slice(1), theirs]));
        assertEquals(order, ["h", "t"]);
        await second.release();
        for (const waiting of ours.slice(1)) {
          await (await served(waiting)).release();
        }
      },
    );
  }

  test(
    "a waiter that leaves the queue does not change the order of the others",
    async (it) => {
      const { wait, hold, here, served, untilQueued, key } = it;
      for (const localTurns of [16, 0]) {
        const holder = await hold();
        const order: string[] = [];
        const reason = new Error("leaving");
        const abort = new AbortController();
        const { signal } = abort;
        const all = Array.from(
          "abcde",
          (who) =>
            wait(here, { localTurns, ...who === "c" ? { signal } : {} })
              .then(recordAndRelease(order, who)),
        );
        const gone = all.splice(2, 1)[0].catch((error) => error);
        await untilQueued(key, localTurns === 0 ? 5 : 1);
        abort.abort(reason);
        assertStrictEquals(await gone, reason);
        await untilQueued(key, localTurns === 0 ? 4 : 1);
        await holder.release();
        await served(Promise.all(all));
        assertEquals(order.join(""), "abde");
      }
    },
  );
}
