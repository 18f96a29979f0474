/** Hundreds of requests of one process are served in order. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, type LockOptions, withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { Subscription } from "../../../../../src/backends/shared/subscription.ts";
import type { QueueRequest } from "../../../../../src/core/backend/server_queue.ts";
import { pause } from "../../../../../src/core/util/clock.ts";
import { waitManagerOf } from "../../../../../src/core/wait/wait_manager.ts";
import { FakeClock } from "../../../../support/time/fake_clock.ts";
import { withJitter } from "../../../../support/time/jitter.ts";
import { stub } from "../../../../support/stub.ts";

const MANY = 520;
const inOrder = Array.from({ length: MANY }, (_, i) => i);

/** Sets up a held lock with `MANY` queued waiters, each of which will hold it for `holdMs`. */
async function longQueue(
  options: LockOptions | ((nth: number) => LockOptions),
  isPolled: boolean,
  holdMs = 1,
) {
  const clock = new FakeClock();
  const on = memory({ clock });
  const queue = on.queue!;
  if (isPolled) {
    const subscription = new Subscription({}, () => undefined);
    stub(queue, { inbox: undefined });
    queue.subscribe = (listener) => subscription.subscribe(listener);
  }
  const { enqueue } = queue;
  const sent = { requests: new Map<string, QueueRequest>(), commands: 0 };
  queue.enqueue = (requests) => {
    sent.commands++;
    for (const request of requests) sent.requests.set(request.owner, request);
    return enqueue.call(queue, requests);
  };
  const holder = await acquireLock(on, "k", { ttl: 600 });
  const served: number[] = [];
  const errors: string[] = [];
  for (const i of inOrder) {
    const work = () => (served.push(i), pause(clock, holdMs));
    const own = typeof options === "function" ? options(i) : options;
    withLock(on, "k", work, { waitMs: Infinity, ...own })
      .catch((error) => errors.push(error.name));
  }
  await clock.advance(1);
  const requests = [...sent.requests.values()].slice(-MANY);
  sent.requests.clear();
  return { on, clock, queue, holder, served, errors, sent, requests };
}

for (const isPolled of [false, true]) {
  const waiters = isPolled ? "waiters that poll" : "waiters";

  withJitter(
    `many ${waiters} are served in order`,
    async () => {
      const { clock, holder, served } = await longQueue(
        { permits: 1 },
        isPolled,
      );
      await clock.advance(3_000);
      await holder.release();
      // Allow a millisecond for each waiter, plus the polling interval of the first.
      await clock.advance(MANY + 200);
      assertEquals(served, inOrder);
    },
  );

  withJitter(`many ${waiters} get a shared lock together`, async () => {
    const { clock, holder, served, sent } = await longQueue(
      { shared: true },
      isPolled,
      5_000,
    );
    await clock.advance(1_600);
    assertEquals(sent.requests.size, MANY);
    await holder.release();
    await clock.advance(1_600);
    assertEquals(served.length, MANY);
  });
}

withJitter(
  "notifications serve a long queue without further requests",
  async () => {
    const { clock, holder, served, sent } = await longQueue(
      { fencing: true },
      false,
    );
    // Wait for more than an eighth of the lease, after which a notification alone is not trusted.
    await clock.advance(5_000);
    sent.commands = 0;
    await holder.release();
    await clock.advance(600);
    assertEquals(served, inOrder);
    assert(sent.commands < 10, `${sent.commands}`);
  },
);

withJitter(
  "requests that the server has dropped are restored with the next request",
  async () => {
    const { clock, queue, holder, served, requests } = await longQueue({
      fencing: true,
    }, false);
    await clock.advance(1_300);
    for (const request of requests.slice(250)) queue.withdraw(request);
    await holder.release();
    await clock.advance(1_800);
    assertEquals(served, inOrder);
  },
);

for (const name of ["LockNotAcquiredError", "LockBackendError"]) {
  const isSilent = name === "LockBackendError";
  withJitter(
    `many waiters end with a ${name} if the server ${
      isSilent ? "became unresponsive" : "replies"
    }`,
    async () => {
      const { clock, queue, errors } = await longQueue({
        fencing: true,
        waitMs: 15_000,
      }, false);
      await clock.advance(2_000);
      if (isSilent) queue.enqueue = () => new Promise(() => {});
      await clock.advance(isSilent ? 17_100 : 13_000);
      assertEquals(errors, inOrder.map(() => name));
    },
  );
}

withJitter(
  "a grant passes to the request that replaces the granted one",
  async () => {
    const { on, clock, queue, holder, served } = await longQueue({
      fencing: true,
    }, false);
    const { enqueue } = queue;
    queue.enqueue = (requests) =>
      pause(clock, 50).then(() => enqueue(requests));
    stub(queue, { inbox: undefined });
    waitManagerOf(on, queue).onDisconnected("cut");
    await clock.advance(1);
    await holder.release();
    await clock.advance(55);
    assertEquals(served[0], 0);
  },
);
