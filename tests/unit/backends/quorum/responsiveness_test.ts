/** The waiters of a quorum bypass the server that keeps their turns if it is unresponsive. */
import { assertEquals } from "@std/assert";

import { acquireLock, redlock, withLock } from "@dreamer/utils/lock";
import { wasRecentlyUnresponsive } from "../../../../src/backends/quorum/responsiveness.ts";
import { pause } from "../../../../src/core/util/clock.ts";
import { FakeClock, settle } from "../../../support/time/fake_clock.ts";
import { test } from "../../../support/test.ts";
import { LONG, remoteServers } from "../../../support/models/quorum.ts";
import { never } from "../../../support/models/fake_servers.ts";

for (const isSubscribed of [false, true]) {
  /** Sets up a quorum whose first server hangs, and a call that acquires a free lock on it. */
  const scene = (serverTimeoutMs?: number) => {
    const clock = new FakeClock();
    const servers = remoteServers(clock);
    const [first] = servers;
    Object.defineProperty(first.queue, "isSubscribed", { value: isSubscribed });
    first.tryAcquire = first.inquire = first.queue!.enqueue = never;
    const quorum = redlock(servers, { serverTimeoutMs });
    const call = (ttl: number, waitMs: number) =>
      withLock(quorum, "k", () => "done", { ttl, waitMs }).catch(String);
    return { clock, first, call };
  };
  const whose = `a first server that hangs (subscribed: ${isSubscribed})`;

  test(`${whose} doesn't fail a call with a short lease or a long server timeout`, async () => {
    for (const [ttl, serverTimeoutMs] of [[0.3], [30, 10_000]]) {
      const { clock, call } = scene(serverTimeoutMs);
      const delayed = call(ttl, 100);
      await clock.advance(20_000);
      assertEquals(await delayed, "done");
    }
  });

  test(`${whose} delays only the first of several calls`, async () => {
    const { clock, call } = scene();
    void call(30, 100);
    await clock.advance(2_000);
    assertEquals(await Promise.race([call(30, 100), settle()]), "done");
    await clock.advance(10_000);
  });

  test(`${whose} doesn't count as unresponsive after one call with a short lease`, async () => {
    const { clock, first, call } = scene();
    const delayed = call(0.3, 100);
    await clock.advance(300);
    assertEquals(
      [await delayed, wasRecentlyUnresponsive(first)],
      ["done", false],
    );
    await clock.advance(10_000);
  });
}

test("a first server that only replies to other calls counts as unresponsive", async () => {
  const clock = new FakeClock();
  const servers = remoteServers(clock);
  const [first] = servers;
  Object.defineProperty(first, "lastReplyAt", { get: () => clock.now() });
  first.tryAcquire = first.inquire = first.queue!.enqueue = never;
  const call = withLock(redlock(servers), "k", () => "done", LONG);
  await clock.advance(2_500);
  assertEquals(await Promise.race([call, settle()]), "done");
  await clock.advance(10_000);
});

test("a short wait on a slow server is refused, and doesn't mark that server as unresponsive", async () => {
  const clock = new FakeClock();
  const servers = remoteServers(clock);
  const [first] = servers;
  const queue = first.queue!;
  const { enqueue } = queue;
  await acquireLock(redlock(servers), "k", LONG);
  Object.defineProperty(queue, "isSubscribed", { value: true });
  const { tryAcquire } = first;
  first.tryAcquire = (claim) =>
    pause(clock, 900).then(() => tryAcquire.call(first, claim));
  queue.enqueue = (requests) =>
    pause(clock, 900).then(() => enqueue.call(queue, requests));
  const refused = acquireLock(redlock(servers), "k", { waitMs: 100 })
    .catch((error) => error.name);
  await clock.advance(2_000);
  assertEquals(
    [await refused, wasRecentlyUnresponsive(first)],
    ["LockNotAcquiredError", false],
  );
});
