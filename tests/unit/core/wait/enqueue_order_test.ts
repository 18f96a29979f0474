/** On a pool, a command without a reply holds up later calls for its key only briefly. */
import { assertEquals } from "@std/assert";

import { acquireLock } from "@dreamer/utils/lock";
import { settle } from "../../../support/time/fake_clock.ts";
import { stub } from "../../../support/stub.ts";
import { test } from "../../../support/test.ts";
import { never } from "../../../support/models/fake_servers.ts";
import { held, LOST_MS, outcomeOf, replace, start } from "./fixtures.ts";

/** Sets up a server whose commands can overtake each other. */
async function startPool() {
  const world = start();
  const { on, queue } = world;
  stub(queue, { canReorder: true });
  // While the process has a waiter, its calls go straight to the server's queue.
  await acquireLock(on, "leader", { ttl: 600 });
  void acquireLock(on, "leader", { waitMs: Infinity });
  await settle();
  return world;
}

test("a call is sent as soon as the earlier call for its key has its reply", async () => {
  const { queue, wait } = await startPool();
  let reply = () => {};
  const restore = replace(queue, "enqueue", (enqueue) => async (requests) => {
    await new Promise<void>((resolve) => reply = resolve);
    return await enqueue(requests);
  });
  wait({ shared: true });
  await settle();
  restore();
  const second = wait({ shared: true });
  assertEquals(await outcomeOf(second), undefined);
  reply();
  await held(second);
});

test("a request without a reply doesn't hold up another key", async () => {
  const { on, queue, wait } = await startPool();
  const restore = replace(queue, "enqueue", () => never);
  wait();
  await settle();
  restore();
  await held(acquireLock(on, "another key", { waitMs: 30_000 }));
});

test("a request without a reply stops holding up its key, even if no caller waits for long", async () => {
  const { clock, queue, wait } = await startPool();
  const restore = replace(queue, "enqueue", () => never);
  const impatient = new AbortController();
  wait({ signal: impatient.signal });
  await settle();
  restore();
  impatient.abort();
  await clock.advance(LOST_MS);
  await held(wait());
});
