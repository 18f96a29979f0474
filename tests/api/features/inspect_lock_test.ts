/** `inspectLock()` on Redis: who holds a lock, and for how long. */
import { assert, assertEquals } from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  type DistributedLock,
  inspectLock,
  redis,
  withLock,
} from "@dreamer/utils/lock";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { keysLeft } from "../../support/redis/keys_left.ts";
import { useRedis } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

let client: Redis;
let other: Redis;

const server = useRedis({
  setUp() {
    [client, other] = [new Redis(server.url), new Redis(server.url)];
  },
  tearDown() {
    client.disconnect();
    other.disconnect();
  },
});

const SUBSCRIBED = { allowTimers: "a waiter stays subscribed for a second" };

test("heldMs does not include the time in the queue", async () => {
  const first = await acquireLock(client, "lock:a", { ttl: 20 });
  const waiting = acquireLock(other, "lock:a", { ttl: 20, waitMs: 30_000 });
  const waited = async () => (await inspectLock(client, "lock:a")).line?.[0];
  await until("it waits", async () => ((await waited())?.waitedMs ?? 0) > 300);
  const releasedAt = performance.now();
  await first.release();
  const second = await waiting;
  const { heldMs, leaseMs } = await inspectLock(client, "lock:a");
  // If heldMs counted from the request, it would be at least 300 ms higher.
  assert(heldMs! < performance.now() - releasedAt + 50, `${heldMs} ms`);
  assertEquals(leaseMs, 20_000);
  await second.release();
}, SUBSCRIBED);

test("heldMs counts from the grant after extend() with another ttl", async () => {
  for (const ttl of [120, 900]) {
    const startedAt = performance.now();
    const lock = await acquireLock(client, "lock:short", { ttl: 600 });
    await lock.extend(ttl);
    // The start time is stored shortly after extend() has resolved.
    await until("it has been held for a moment", async () => {
      const { heldMs = Infinity } = await inspectLock(client, "lock:short");
      return heldMs < performance.now() - startedAt + 50;
    });
    await lock.release();
  }
});

test("each of several holders has its own id and heldMs", async () => {
  const shared = { shared: true, ttl: 20 };
  const first = await acquireLock(client, "lock:b", { ...shared, label: "a" });
  const firstMs = async () =>
    (await inspectLock(client, "lock:b")).holders?.[0].heldMs ?? 0;
  await until("some time has passed", async () => await firstMs() > 1_300);
  assert((await inspectLock(client, "lock:b")).heldMs! > 1_300, "while alone");
  const second = await acquireLock(other, "lock:b", { ...shared, label: "b" });
  await first.extend();
  // The first holder's start time is stored shortly after extend() has resolved.
  await until("the first has held it for longer", async () => {
    const { holders, kind } = await inspectLock(client, "lock:b");
    const [a, b] = ["a", "b"].map((label) =>
      holders!.find((holder) => holder.label === label)!
    );
    assertEquals(kind, "shared");
    assert(a.id !== b.id);
    return a.heldMs! > b.heldMs!;
  });
  await Promise.all([first.release(), second.release()]);
  assertEquals(await keysLeft(server), 0);
});

test("a backend's label is the default for all of its locks", async () => {
  const here = redis(client, { label: "web-3 pid 7" });
  const labelOf = async (key: string) => (await inspectLock(client, key)).label;
  await withLock(here, "lock:c", async () => {
    assertEquals(await labelOf("lock:c"), "web-3 pid 7");
  });
  await withLock(here, "lock:c", async () => {
    assertEquals(await labelOf("lock:c"), "mine");
  }, { label: "mine" });
  // On Cloudflare Workers, each call uses such a copy of the backend.
  await withLock(here.copyForRequest!(new FakeClock())!, "lock:c", async () => {
    assertEquals(await labelOf("lock:c"), "web-3 pid 7");
  });
});

test("the start time of a dead holder is removed by the next holder", async () => {
  const notes = () => server.command("HKEYS", "{lock:d}:since");
  for (let i = 0; i < 3; i++) {
    const { owner } = await extended("lock:d");
    await until(
      "it is noted",
      async () => String(await notes()) === `${owner},process ${owner}`,
    );
    await server.command("DEL", "lock:d");
  }
});

/** Acquires a lock and extends it with a different ttl, which stores its start time. */
async function extended(key: string): Promise<DistributedLock> {
  const lock = await acquireLock(client, key, { ttl: 20 });
  await lock.extend(30);
  return lock;
}
