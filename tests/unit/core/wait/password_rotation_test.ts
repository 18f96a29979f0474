/** Queued callers outlast refused logins for a while, and make few of them. */
import { assert, assertEquals, assertInstanceOf } from "@std/assert";

import { acquireLock, LockBackendError } from "@dreamer/utils/lock";
import { settle } from "../../../support/time/fake_clock.ts";
import { test } from "../../../support/test.ts";
import { held, outcomeOf, replace, start } from "./fixtures.ts";

const FOREVER = { waitMs: Infinity, localTurns: 16 };

/** Starts a server with one holder and one waiter. `refuse()` returns a function that undoes it. */
async function withWaiter(reply = "28P01") {
  const server = start();
  const holder = await acquireLock(server.on, "k", { ttl: 600 });
  const waiting = server.wait(FOREVER);
  await settle();
  const logins: number[] = [];
  const refuse = () =>
    replace(server.queue, "enqueue", () => () => {
      logins.push(server.clock.now());
      return Promise.reject(new LockBackendError("k", "No", undefined, reply));
    });
  return { ...server, holder, waiting, logins, refuse };
}

for (const reply of ["WRONGPASS", "NOAUTH", "28000", "28P01"]) {
  test(`a queued caller rejects with ${reply} only after 30 seconds`, async () => {
    const { clock, waiting, refuse } = await withWaiter(reply);
    refuse();
    await clock.advance(30_000);
    assertEquals(await outcomeOf(waiting), undefined);
    await clock.advance(3_000);
    const error = await outcomeOf(waiting);
    assertInstanceOf(error, LockBackendError);
    assertEquals([error.reply, error.isTransient], [reply, false]);
  });
}

test("each rotation gets its own 30 seconds", async () => {
  const { clock, holder, waiting, refuse } = await withWaiter();
  for (let i = 0; i < 2; i++) {
    const accept = refuse();
    await clock.advance(25_000);
    accept();
    await clock.advance(2_000);
  }
  await holder.release();
  await held(waiting);
});

test("a new call fails immediately, even beside a queued caller of its key", async () => {
  const { clock, waiting, wait, refuse } = await withWaiter();
  refuse();
  await clock.advance(5_000);
  assertInstanceOf(await outcomeOf(wait(FOREVER)), LockBackendError);
  assertEquals(await outcomeOf(waiting), undefined);
});

test("all queues of a process share about one login a second", async () => {
  const { clock, wait, logins, refuse } = await withWaiter();
  for (let i = 0; i < 10; i++) {
    wait({ ...FOREVER, label: `queue ${i}` });
    await clock.advance(110);
  }
  refuse();
  await clock.advance(20_000);
  assert(logins.length > 10 && logins.length <= 20, String(logins));
});

test("if the client closes after a refused login, its waiters learn of that login", async () => {
  const { clock, on, queue, waiting, refuse } = await withWaiter("WRONGPASS");
  refuse();
  await clock.advance(2_000);
  on.isClosed = () => true;
  queue.enqueue = () => Promise.reject(new LockBackendError("k", "Closed"));
  await clock.advance(2_000);
  assertEquals(Object(await outcomeOf(waiting)).reply, "WRONGPASS");
});
