/** `keyPrefix` on PostgreSQL: backends with different prefixes share a database, but no locks. */
import {
  assert,
  assertEquals,
  assertFalse,
  assertRejects,
  assertStrictEquals,
  assertStringIncludes,
  assertThrows,
} from "@std/assert";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  fencedSet,
  forceRelease,
  forgetResult,
  inspectLock,
  listLocks,
  type ListLocksOptions,
  LockLostError,
  LockNotAcquiredError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { lockPage } from "@dreamer/utils/lock/page";
import {
  guard,
  postgres,
  type PostgresOptions,
} from "@dreamer/utils/lock/postgres";
import {
  type OpenPostgres,
  runtimePostgresClients,
} from "../../support/postgres/clients.ts";
import { usePostgres } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import { fullView } from "../../support/web/page_server.ts";

const [kind] = runtimePostgresClients;
let db: OpenPostgres;
const server = usePostgres({
  hasOneDatabase: true,
  async setUp() {
    db = await kind.open(server.url);
  },
  tearDown: () => db.close(),
});

/** Opens a new backend, which stands in for another process. */
function open(
  keyPrefix: string,
  options: PostgresOptions = {},
): Backend & AsyncDisposable {
  const on = postgres(db.client, { ...options, keyPrefix });
  return Object.assign(on, {
    [Symbol.asyncDispose]: async () =>
      void await releaseAll(on, { force: true }),
  });
}

async function keysOf(
  on: Backend,
  pattern = "*",
  options: ListLocksOptions = {},
): Promise<string[]> {
  const keys = [];
  for await (const { key } of listLocks(on, pattern, options)) keys.push(key);
  return keys.sort();
}

test("a lock excludes only callers with the same prefix", async () => {
  await using shop = open("shop:");
  await using blog = open("blog:");
  await using plain = open("");
  for (const keys of ["k", ["k", "l"]]) {
    await using lock = await acquireLock(shop, keys);
    await using other = await acquireLock(blog, keys);
    await lock.extend();
    const refused = [[open("shop:"), "k"], [plain, "shop:k"]] as const;
    for (const [on, key] of refused) {
      await assertRejects(() => acquireLock(on, key), LockNotAcquiredError);
    }
    assertFalse((await inspectLock(plain, "k")).held);
    assert(await forceRelease(blog, "k"));
    assertFalse(await other.release());
    assert((await inspectLock(shop, "k")).held);
    assert(await lock.release());
  }
});

test("a backend with a label keeps its prefix", async () => {
  await using plain = open("shop:");
  await using labelled = open("shop:", { label: "web-3" });
  await using _ = await acquireLock(plain, "k");
  await assertRejects(() => acquireLock(labelled, "k"), LockNotAcquiredError);
});

test(
  "waiters queue for the key with their prefix, and leave that queue",
  async () => {
    await using here = open("shop:");
    await using there = open("shop:");
    await using blog = open("blog:");
    const untilWaiting = (count: number) =>
      until(
        `${count} wait`,
        async () => (await inspectLock(here, "q")).waiting === count,
      );
    const holder = await acquireLock(here, "q", { ttl: 60 });
    const options = { waitMs: 30_000, fencing: true };
    const waiter = acquireLock(there, "q", options);
    await untilWaiting(1);
    assertEquals(await keysOf(here, "*", { waiting: true }), ["q"]);
    assertEquals(await keysOf(blog, "*", { waiting: true }), []);

    const quitter = new AbortController();
    const { signal } = quitter;
    const quitting = acquireLock(open("shop:"), "q", { ...options, signal });
    await untilWaiting(2);
    quitter.abort(new Error("enough"));
    await assertRejects(() => quitting, Error, "enough");
    await untilWaiting(1);

    await holder.release();
    assertEquals((await waiter).key, "q");
    assert(await (await waiter).release());
    const unprefixed = "SELECT FROM dreamer_lock.locks WHERE key = 'q'";
    assertEquals((await db.query(unprefixed)).length, 0);
  },
  { allowTimers: "a waiter listens for another second" },
);

test("each prefix has its own results and fenced values", async () => {
  await using shop = open("shop:");
  await using blog = open("blog:");
  const run = (on: Backend, result: string) =>
    once(on, "result", () => result, { keep: 600 });
  assertEquals([await run(shop, "a"), await run(blog, "b")], ["a", "b"]);
  assert(await forgetResult(blog, "result"));
  assertEquals([await run(shop, "c"), await run(blog, "d")], ["a", "d"]);

  assert(await fencedSet(shop, "value", "new", 2));
  assertFalse(await fencedSet(shop, "value", "old", 1));
  assert(await fencedSet(blog, "value", "old", 1));
});

test("listLocks() yields only the keys with its prefix, even if the prefix has special characters", async () => {
  const prefixes = ["a*:", "a?:", "[ab]:", "a%:", "a_:", "a\\:", "a\0:", "a:"];
  const all = [...prefixes, "ab:", "🔒".repeat(200)].map((it) => open(it));
  for (const [i, on] of all.entries()) await acquireLock(on, [`k${i}`, "x"]);
  for (const [i, on] of all.entries()) {
    assertEquals(await keysOf(on), [`k${i}`, "x"]);
    assertEquals(await keysOf(on, "k?"), [`k${i}`]);
  }
  await Promise.all(all.map((on) => releaseAll(on, { force: true })));
});

test("errors, events and the status page show keys without the prefix", async () => {
  const keys = new Set<unknown>();
  await using on = open("shop:", {
    onEvent: (event) => void keys.add(Object(event).key),
  });
  await withLock(on, "lock:shown", async () => {
    const { key } = await assertRejects(
      () => acquireLock(on, "lock:shown"),
      LockNotAcquiredError,
    );
    keys.add(key);
    const data = JSON.stringify(await fullView(lockPage(on)));
    assertStringIncludes(data, '"lock:shown"');
    assertFalse(data.includes("shop:"));
  });
  assertEquals([...keys], ["lock:shown"]);

  const closed = await kind.open(server.url);
  await closed.close();
  await assertRejects(
    () => inspectLock(postgres(closed.client, { keyPrefix: "shop:" }), "k"),
    Error,
    'Cannot inspect "k": ',
  );
});

test("a lock can be resumed only by a backend with the same prefix", async () => {
  await using here = open("shop:");
  await using there = open("shop:");
  await using blog = open("blog:");
  const json = (await acquireLock(here, "given", { ttl: 60 })).handOver();
  await assertRejects(() => DistributedLock.resume(blog, json), LockLostError);
  const resumed = await DistributedLock.resume(there, json);
  assertEquals([resumed.key, await resumed.release()], ["given", true]);
});

test("guard() binds a transaction to the lock with its prefix", async () => {
  await using on = open("it's\\:");
  const lock = await acquireLock(on, ["g", "h"], { ttl: 60 });
  await db.transaction(async (tx) => {
    await guard(tx, lock);
    assert(await forceRelease(open("it's\\:"), "h"));
    await assertRejects(
      () => acquireLock(open("it's\\:"), "h"),
      LockNotAcquiredError,
    );
  });
  await assertRejects(
    () => db.transaction((tx) => guard(tx, lock)),
    LockLostError,
    'Lost the lock "g"',
  );
});

test("postgres() returns one backend for each pool and prefix", () => {
  const { client } = db;
  const of = (keyPrefix: string) => postgres(client, { keyPrefix });
  assertStrictEquals(of("a:"), of("a:"));
  assertStrictEquals(of(""), postgres(client));
  assertEquals(new Set([of(""), of("a:"), of("b:")]).size, 3);
});

test("postgres() refuses a prefix that can't be a part of a key", () => {
  const of = (keyPrefix: unknown) => () =>
    postgres(db.client, { keyPrefix } as PostgresOptions);
  assertThrows(of(7), TypeError, "keyPrefix must be a string, got 7");
  assertThrows(of("\ud83d"), RangeError, "half of a surrogate pair");
});
