/** Several keys as one lock, in memory, on Redis and on PostgreSQL. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertStringIncludes,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  forceRelease,
  inspectLock,
  LockLostError,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { severalKeysContract } from "../contracts/several_keys.ts";
import { redisServerOf, useStores } from "../contracts/stores.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import { FakeClock } from "../../support/time/fake_clock.ts";
import { sleep } from "../../support/time/sleep.ts";
import { until } from "../../support/time/until.ts";
import { test } from "../../support/test.ts";

const stores = useStores();
const server = () => redisServerOf(stores);

severalKeysContract("memory", () =>
  Promise.resolve({
    client: memory(),
    [Symbol.asyncDispose]: () => Promise.resolve(),
  }));

for (const { name, open } of runtimeClients) {
  severalKeysContract(name, () => open(server().url), server);
}

for (const { name, waitWorld } of stores.filter((it) => it.isPostgres)) {
  severalKeysContract(name, async () => {
    const world = await waitWorld();
    return { ...world, client: world.here.on };
  });
}

test("an empty list and an invalid key are refused", async () => {
  const on = memory();
  for (
    const [keys, kind, text] of [
      [[], RangeError, "there must be at least one key"],
      [["a", ""], RangeError, "key must not be empty"],
      [["a", 7], TypeError, "key must be a string, got 7"],
    ] as [string[], ErrorConstructor, string][]
  ) {
    const refused = await assertRejects(() => acquireLock(on, keys), kind);
    assertStringIncludes(refused.message, text);
  }
  assert(await acquireLock(on, "a", { throwOnFail: false }));
});

test("each key has a fencing token, and resume() keeps them all", async () => {
  const on = memory();
  const lock = await acquireLock(on, ["b", "a"], { fencing: true, ttl: 30 });
  assertEquals([...lock.fencingTokens.keys()], ["a", "b"]);
  const tokens = [...lock.fencingTokens];
  const json = JSON.stringify(lock.handOver());
  assertFalse(lock.isAcquired());
  const resumed = await DistributedLock.resume(on, json);
  assertEquals([...resumed.fencingTokens], tokens);
  assertEquals(resumed.keys, ["a", "b"]);
  const again = resumed.handOver();
  await forceRelease(on, "a");
  await assertRejects(() => DistributedLock.resume(on, again), LockLostError);
  // The failed resume() has released the remaining key.
  assert(await acquireLock(on, ["a", "b"], { throwOnFail: false }));
});

test("of two concurrent resume() calls, one gets all keys", async () => {
  const on = memory();
  const json = JSON.stringify((await acquireLock(on, ["a", "b"])).handOver());
  const rename = on.rename!.bind(on);
  let calls = 0;
  // Let a later request overtake the second one, as can happen in a pool.
  on.rename = async (...args) => {
    if (++calls === 2) await sleep(0);
    return await rename(...args);
  };
  const resume = () => DistributedLock.resume(on, json).catch(() => {});
  const [one, other] = await Promise.all([resume(), resume()]);
  assertEquals([await one?.release(), other], [true, undefined]);
});

test("acquire() after a release gets all keys or none", async () => {
  const on = memory();
  const lock = await acquireLock(on, ["a", "b"]);
  await lock.release();
  const other = await acquireLock(on, "b");
  assertEquals(await lock.acquire(), false);
  assert(
    await acquireLock(on, "a", { throwOnFail: false }).then(async (it) => {
      await it?.release();
      return it;
    }),
  );
  await other.release();
  assertEquals(await lock.acquire(), true);
  assertEquals(await acquireLock(on, "b", { throwOnFail: false }), null);
  await lock.release();
});

test("fencingTokens is built once for each hold", async () => {
  await using lock = await acquireLock(memory(), ["a", "b"], { fencing: true });
  const first = lock.fencingTokens;
  assert(lock.fencingTokens === first);
  await lock.release();
  assert(await lock.acquire());
  for (const [key, token] of first) {
    assert(lock.fencingTokens.get(key)! > token);
  }
});

test("one command acquires all keys", async () => {
  await using opened = await runtimeClients[0].open(server().url);
  const keys = Array.from({ length: 7 }, (_, i) => `counted:${i}`);
  const hold = () => withLock(opened.client, keys, () => {});
  const twice = async () => {
    await (await acquireLock(opened.client, keys)).release();
    await hold();
  };
  await twice();
  await server().command("CONFIG", "RESETSTAT");
  await twice();
  const stats = String(await server().command("INFO", "commandstats"));
  assertStringIncludes(stats, "cmdstat_evalsha:calls=16,");
  assertFalse(/cmdstat_eval:/.test(stats));
  // If someone else has one key, release() returns false, and still releases the other keys.
  const lock = await acquireLock(opened.client, keys);
  await server().command("SET", keys[3], "another's");
  assertEquals(await lock.release(), false);
  assertEquals(
    await server().command("EXISTS", ...keys),
    1,
  );
  await server().command("DEL", keys[3]);
});

test("exactly one of two overlapping releases returns true", async () => {
  const on = memory();
  for (let microtasks = 0; microtasks < 20; microtasks++) {
    const lock = await acquireLock(on, ["a", "b"]);
    const first = lock.release();
    for (let i = 0; i < microtasks; i++) await undefined;
    assertEquals(await Promise.all([first, lock.release()]), [true, false]);
  }
});

/** Returns `count` keys in their sorted order. */
const seats = (count: number) =>
  Array.from({ length: count }, (_, i) => `seat:${1_000 + i}`);

/** Returns a `memory()` that releases one key in `releaseMs`, one after another as a small pool does. */
function withSlowReleases(clock: FakeClock, releaseMs: number): Backend {
  const on = memory({ clock });
  const release = on.release.bind(on);
  let last: Promise<unknown> = Promise.resolve();
  const pause = () => new Promise<void>((go) => clock.setTimer(go, releaseMs));
  on.release = (hold) => {
    const reply = last.then(pause).then(() => release(hold));
    last = reply;
    return reply;
  };
  on.discard = (claim) => void on.release(claim);
  on.waitForDiscards = () => last.then(() => {});
  return on;
}

/** Starts a call for `keys`, and aborts it after the server has granted all of them. */
function abortAttempt(on: Backend, keys: string[]) {
  const aborter = new AbortController();
  const attempt = on.tryAcquireAll!.bind(on);
  on.tryAcquireAll = (...args) =>
    attempt(...args).finally(() => aborter.abort());
  return assertRejects(() => acquireLock(on, keys, { signal: aborter.signal }));
}

test("an aborted attempt for many keys rejects only after their clean-up", async () => {
  const clock = new FakeClock();
  const on = withSlowReleases(clock, 1);
  const left = abortAttempt(on, seats(400))
    .then(() => inspectLock(on, seats(400).at(-1)!));
  await clock.advance(1_000);
  assertFalse((await left).held);
});

test("the clean-up of many keys delays an aborted call by at most two seconds", async () => {
  const clock = new FakeClock();
  const aborted = abortAttempt(withSlowReleases(clock, 60_000), seats(400));
  await clock.advance(2_010);
  await aborted;
});

test("an aborted wait rejects only after it has released the many keys that it had", async () => {
  const clock = new FakeClock();
  const on = withSlowReleases(clock, 1);
  const keys = seats(400);
  await acquireLock(on, keys[399]);
  const aborter = new AbortController();
  const options = { waitMs: 10_000, signal: aborter.signal };
  const left = assertRejects(() => acquireLock(on, keys, options))
    .then(() => inspectLock(on, keys[300]));
  await clock.advance(100);
  assert((await inspectLock(on, keys[398])).held);
  aborter.abort();
  await clock.advance(1_000);
  assertFalse((await left).held);
});

test("a call that has to wait for some keys acquires the free ones together", async () => {
  const keys = seats(100);
  const on = memory();
  const blockers = [
    await acquireLock(on, keys[0]),
    await acquireLock(on, keys[60]),
  ];
  const acquiring = acquireLock(on, keys, { waitMs: 60_000, fencing: true });
  for (const blocker of blockers) {
    const isWaiting = async () =>
      !!(await inspectLock(on, blocker.key)).waiting;
    await until("the call waits for this key", isWaiting);
    // To prevent a deadlock, a waiting call holds no key that comes later.
    assertFalse((await inspectLock(on, keys.at(-1)!)).held);
    await blocker.release();
  }
  await using lock = await acquiring;
  assertEquals([...lock.fencingTokens.keys()], keys);
  // Each attempt has an owner of its own.
  const infos = await Promise.all(keys.map((key) => inspectLock(on, key)));
  assert(new Set(infos.map(({ id }) => id)).size < keys.length / 2);
});

test("a call requests no further group of keys after its waitMs", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const keys = seats(1_000);
  const blocker = await acquireLock(on, keys[0]);
  const attempt = on.tryAcquireAll!.bind(on);
  const sentAt: number[] = [];
  on.tryAcquireAll = async (...args) => {
    sentAt.push(clock.now());
    await new Promise<void>((reply) => clock.setTimer(reply, 100));
    return await attempt(...args);
  };
  const acquiring = acquireLock(on, keys, { waitMs: 1_000 });
  await clock.advance(200);
  await blocker.release();
  await clock.advance(7_000);
  await (await acquiring).release();
  assert(sentAt.length > 1 && sentAt.at(-1)! < 1_000, `sent at ${sentAt}`);
});
