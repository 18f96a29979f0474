/**
 * Mutual exclusion: a lock has at most one holder. `tests/api/features` covers permits and shared
 * locks.
 */
import { assertEquals, assertFalse, assertRejects } from "@std/assert";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import {
  acquireLock,
  DistributedLock,
  inspectLock,
  LockNotAcquiredError,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres } from "@dreamer/utils/lock/postgres";
import { postgresUrl, runCases, useStores } from "../contracts/stores.ts";
import { PATIENT } from "../contracts/wait_suite.ts";
import { assertPending } from "../../support/pending.ts";
import { pgKind } from "../../support/postgres/clients.ts";
import { test } from "../../support/test.ts";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import { until } from "../../support/time/until.ts";
import { whileUncommitted } from "../../support/postgres/uncommitted.ts";
import * as cases from "../contracts/cases/exclusion.ts";

const stores = useStores();
runCases(stores, cases);

for (const { name, spawn, waitWorld } of stores) {
  test(`${name}: processes hold the lock one at a time, and exit by themselves`, async () => {
    await using world = await waitWorld();
    const key = `processes:${name}`;
    const folder = mkdtempSync(join(tmpdir(), "lock-witness-"));
    try {
      await using all = new AsyncDisposableStack();
      // Hold the lock until all workers are queued, so that they have to compete.
      const gate = await acquireLock(world.here.on, key, { ttl: 60 });
      const workers = [1, 2, 3].map(() =>
        all.use(spawn("compete", key, join(folder, "inside")))
      );
      await world.untilQueued(key, workers.length);
      await gate.release();
      for (const worker of workers) {
        await worker.next("done");
        assertEquals(await worker.exited, { code: 0, signal: null });
        assertEquals(worker.stderr, "", "nothing is printed");
      }
      assertFalse((await inspectLock(world.here.on, key)).held);
    } finally {
      rmSync(folder, { recursive: true });
    }
  });
}

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};
const OR_NULL = { throwOnFail: false } as const;

for (const { name, waitWorld, expire } of stores) {
  test(
    `${name}: a waiter that takes over the position of another leaves the holder alone`,
    async () => {
      await using world = await waitWorld();
      const { on } = world.here;
      const key = `replaced:${name}`;
      const holder = await acquireLock(on, key, { ttl: 60 });
      const abort = new AbortController();
      const first = acquireLock(on, key, { ...PATIENT, signal: abort.signal });
      await world.untilQueued(key, 1);
      // The second waiter has a different ttl, so it has to replace the request that both share.
      const second = acquireLock(on, key, {
        ttl: 30,
        waitMs: 1_000,
        ...OR_NULL,
      });
      abort.abort(new Error("enough"));
      await assertRejects(() => first, Error, "enough");
      assertEquals(await second, null);
      assertEquals(await holder.release(), true);
    },
    STAYS_SUBSCRIBED,
  );

  test(
    `${name}: a call for several keys that gives up releases its first key only once`,
    async () => {
      await using world = await waitWorld();
      const { on, events } = world.observed;
      const keys = [`first:${name}`, `second:${name}`];
      await using _ = await acquireLock(world.there.on, keys[1], { ttl: 60 });
      await assertRejects(
        () => acquireLock(on, keys, { waitMs: 1_000 }),
        LockNotAcquiredError,
      );
      const typesOfFirst = () =>
        events.filter(({ key }) => key === keys[0]).map(({ type }) => type);
      await until(
        "the first key is released",
        () => typesOfFirst().includes("released"),
      );
      assertEquals(typesOfFirst(), ["acquired", "released"]);
    },
    STAYS_SUBSCRIBED,
  );

  // The minimal client acquires one key at a time, so it may get a key before the waiter does.
  if (name === "minimal") continue;

  test(
    `${name}: several keys are refused if one has expired and has a waiter`,
    async () => {
      await using world = await waitWorld();
      const keys = [`expired:${name}`, `free:${name}`];
      await acquireLock(world.here.on, keys[0], { ttl: 60 });
      const waiting = acquireLock(world.there.on, keys[0], PATIENT);
      await world.untilQueued(keys[0], 1);
      await expire(keys[0]);
      assertEquals(await acquireLock(world.here.on, keys, OR_NULL), null);
      assertEquals(await (await waiting).release(), true);
    },
    STAYS_SUBSCRIBED,
  );
}

test("a call for several keys that gives up doesn't release a key that it has passed to a local waiter", async () => {
  const clock = new FakeClock();
  const on = memory({ clock });
  const [a, b] = await Promise.all(
    ["a", "b"].map((key) => acquireLock(on, key)),
  );
  const refused = assertRejects(
    () => acquireLock(on, ["a", "b"], { waitMs: 100 }),
    LockNotAcquiredError,
  );
  await settle();
  const next = acquireLock(on, "a", { waitMs: 1_000 });
  const last = acquireLock(on, "a", { waitMs: 1_000 });
  // The call gets its first key so late that it can still pass it on without a command.
  await clock.advance(98);
  await a.release();
  await clock.advance(50);
  await refused;

  await assertPending(last);
  assertEquals(await (await next).release(), true);
  for (const lock of [await last, b]) assertEquals(await lock.release(), true);
});

test("a listener can't pass a key to a local waiter during handOver()", async () => {
  const on = memory({ clock: new FakeClock() });
  const blocker = await acquireLock(on, "b");
  const acquiring = acquireLock(on, ["a", "b"], { waitMs: 1_000 });
  await settle();
  const next = acquireLock(on, "b", { waitMs: 1_000 });
  await blocker.release();
  const lock = await acquiring;
  lock.signal.addEventListener("abort", () => lock.release());

  const resumed = await DistributedLock.resume(on, lock.handOver());
  await assertPending(next);
  assertEquals(await resumed.release(), true);
  assertEquals(await (await next).release(), true);
});

/** Returns the argument of the SQL function `acquire` for an attempt of another process. */
const attemptOf = (key: string, owner: string, fencing = false) => ({
  key,
  owner,
  ttlMs: 60_000,
  fencing,
  seq: 1,
});

for (const level of ["read committed", "repeatable read"]) {
  test(`PostgreSQL: only one of two first attempts for a key is granted under ${level}`, async () => {
    const url = postgresUrl(stores);
    const setting = `-c default_transaction_isolation=${
      level.replace(" ", "\\ ")
    }`;
    await using db = await pgKind.open(url);
    await using app = await pgKind.open(
      `${url}?options=${encodeURIComponent(setting)}`,
    );
    // An attempt with fencing inserts the key's row in another way.
    for (const fencing of [false, true]) {
      const key = `first:${level}:${fencing}`;
      const second = await whileUncommitted(
        db,
        ["acquire", attemptOf(key, "first", fencing)],
        () => acquireLock(postgres(app.client), key, { fencing, ...OR_NULL }),
      );
      assertEquals(second, null, key);
    }
  });
}

test("PostgreSQL: a renewal doesn't overwrite a permit that is granted concurrently", async () => {
  await using db = await pgKind.open(postgresUrl(stores));
  const on = postgres(db.client);
  await using first = await acquireLock(on, "two", { permits: 2 });
  const second = attemptOf("two", `${"a".repeat(32)}@&2`);
  await whileUncommitted(db, ["acquire", second], () => first.extend());
  assertEquals(await acquireLock(on, "two", { permits: 2, ...OR_NULL }), null);
});
