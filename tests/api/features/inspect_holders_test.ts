/** Which holders `inspectLock()` lists, and in which order. */
import { assert, assertEquals } from "@std/assert";

import { acquireLock, inspectLock, releaseAll } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { useBackends } from "../../support/backends.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { sleep } from "../../support/time/sleep.ts";
import { until } from "../../support/time/until.ts";

const { onEachBackend, stores } = useBackends();
const server = useRedis();

const READER = { shared: true, ttl: 600 } as const;

onEachBackend("inspectLock() counts all holders", async (here, _, key) => {
  for (let count = 1; count <= 101; count++) {
    await acquireLock(here, key, READER);
    if (count > 2 && count < 99) continue;
    const { holders, holderCount } = await inspectLock(here, key);
    assertEquals([holderCount, holders?.length], [count, Math.min(count, 100)]);
  }
  await releaseAll(here, { force: true });
});

// A client with only four methods may be a test double, so it stores no start for an extended hold.
for (const store of stores.filter(({ name }) => name !== "minimal")) {
  test(`${store.name}: the server sends only 100 holders, and keeps an old one that was extended`, async () => {
    await using connection = await store.connect();
    const { on } = connection;
    const key = `many:${store.name}`;
    const old = await acquireLock(on, key, { ...READER, label: "old" });
    await sleep(50);
    await old.extend(900);
    // Redis stores the start of the hold after extend() has resolved, and a delay makes it later.
    await until("the start of the old hold is known", async () => {
      const { heldMs = 0 } = await inspectLock(on, key);
      return heldMs > 0;
    });
    await sleep(50);
    for (let i = 0; i < 120; i++) await acquireLock(on, key, READER);
    assertEquals((await inspectLock(on, key)).holders?.[0].label, "old");
    assertEquals((await on.inspect!(key)).holders?.length, 100);
    await releaseAll(on, { force: true });
  });
}

for (const permits of [1, 3, 101]) {
  test(`a waiter that has yet to learn of its turn is no old holder: ${permits} permits`, async () => {
    const key = `turn:${permits}`;
    const options = { permits, ttl: 600, waitMs: 60_000 };
    const startedAt = performance.now();
    let resumed = Promise.resolve();
    const here = (args: string[]) => server.command(...args);
    const there = (args: string[]) => resumed.then(() => here(args));
    const first = await acquireLock(here, key, options);
    for (let i = 1; i < permits; i++) {
      await acquireLock(here, key, { ...options, label: "old" });
    }
    const waiter = acquireLock(there, key, { ...options, label: "new" });
    await until("it waits", async () => (await inspectLock(here, key)).waiting);
    const stall = Promise.withResolvers<void>();
    resumed = stall.promise;
    await first.release();
    const lock = await inspectLock(here, key).finally(stall.resolve);

    const mostMs = performance.now() - startedAt + 1_000;
    for (const { heldMs = 0 } of [lock, ...lock.holders ?? []]) {
      assert(heldMs < mostMs, `held for ${heldMs} ms`);
    }
    const oldest = lock.holders?.slice(0, permits - 1) ?? [];
    assertEquals(oldest.map((it) => it.label), Array(permits - 1).fill("old"));
    await waiter;
    await Promise.all(
      [here, there].map((on) => releaseAll(on, { force: true })),
    );
  });
}

test("inspectLock() gives no count if a backend may have left holders out", async () => {
  const on = memory();
  for (let i = 0; i < 101; i++) await acquireLock(on, "k", READER);
  const entry = await on.inspect!("k");
  const holders = entry.holders!.slice(0, 100);
  on.inspect = () => Promise.resolve({ owner: entry.owner, holders });
  assertEquals("holderCount" in await inspectLock(on, "k"), false);
  await releaseAll(on, { force: true });
});
