/** A busy client combines its attempts and releases, and each of them behaves as it would alone. */
import { assert, assertEquals, assertInstanceOf } from "@std/assert";
import pg from "pg";

import {
  acquireLock,
  inspectLock,
  LockBackendError,
  once,
  releaseAll,
  withLock,
} from "@dreamer/utils/lock";
import { postgres, SETUP } from "@dreamer/utils/lock/postgres";
import { createAdapterOrThrow } from "../../../../src/backends/postgres/clients/detect.ts";
import { SqlDatabase } from "../../../../src/backends/postgres/database.ts";
import { claimOf } from "../../../support/redis/direct.ts";
import { FakeTimers } from "../../../support/time/fake_timers.ts";
import {
  intercepted,
  pgKind,
  POOL_SIZE,
  postgresJs,
  postgresJs4,
} from "../../../support/postgres/clients.ts";
import {
  isBatch,
  keysOf,
  TERMS,
  watched,
} from "../../../support/postgres/batches.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";
import { useDatabases } from "./databases.ts";

const { urlOf, newDatabase, root } = useDatabases();

test("calls are sent alone while the pool has room, and in batches of 100 after that", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("sizes")));
  const { on, sent } = await watched(db);
  // Call the backend directly, because the public functions would throttle this many calls.
  const replies = await Promise.all(
    keysOf(POOL_SIZE + 202).map((key) => on.tryAcquire(claimOf(key))),
  );
  assert(replies.every(({ granted }) => granted));
  assertEquals(
    sent.map(isBatch),
    [...Array(POOL_SIZE).fill(false), true, true, true],
  );
  await releaseAll(on, { force: true });
});

test("a batch is sent once the client is idle, even if fake timers never advance", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("idle")));
  const { on, sent } = await watched(db);
  const timers = FakeTimers.install({ toFake: ["setTimeout", "clearTimeout"] });
  const replies = await Promise.all(
    keysOf(POOL_SIZE + 2).map((key) => on.tryAcquire(claimOf(key))),
  ).finally(() => timers.uninstall());
  assert(replies.every(({ granted }) => granted));
  assertEquals(sent.filter(isBatch).length, 1);
  await releaseAll(on, { force: true });
});

for (const waitMs of [0, 30_000]) {
  test(`releaseAll() sends its batch without waiting for a timer, with waitMs: ${waitMs}`, async () => {
    const database = await newDatabase(`closing_${waitMs}`);
    await using db = await pgKind.open(urlOf("lock", database));
    const { on, sent } = await watched(db);
    for (const key of keysOf(POOL_SIZE + 5)) {
      await acquireLock(on, key, { ...TERMS, waitMs });
    }
    sent.length = 0;
    const releasing = releaseAll(on, { force: true });
    // An application may close its client as soon as the pending microtasks have run.
    for (let step = 0; step < 20; step++) await undefined;
    const sentFirst = sent.map(isBatch);
    assertEquals((await releasing).released, POOL_SIZE + 6);
    assertEquals(sentFirst, [...Array(POOL_SIZE).fill(false), true]);
  });
}

for (const [index, kind] of [pgKind, postgresJs, postgresJs4].entries()) {
  for (const isolation of ["read committed", "serializable"]) {
    test(`${kind.name}: 60 callers share 20 keys safely under ${isolation}`, async () => {
      const database = await newDatabase(`busy_${index}_${isolation[0]}`);
      await root().query(`ALTER DATABASE ${database}
        SET default_transaction_isolation = '${isolation}'`);
      await using db = await kind.open(urlOf("lock", database).split("?")[0]);
      const on = postgres(db.client);
      const inside = new Set<string>();
      let granted = 0;
      await Promise.all(Array.from({ length: 60 }, async (_, caller) => {
        for (let round = 0; round < 5; round++) {
          const key = `key ${(caller + round) % 20}`;
          await withLock(on, key, async (lock) => {
            assert(!inside.has(key), "two holders");
            inside.add(key);
            await lock.extend();
            inside.delete(key);
            granted++;
          }, TERMS);
        }
      }));
      assert(granted >= 20);
      await releaseAll(on);
    });
  }
}

test("a key that the database can't store fails only its own call, and not the rest of its batch", async () => {
  await root().query(
    "CREATE DATABASE latin OWNER lock ENCODING LATIN1 TEMPLATE template0",
  );
  await using db = await pgKind.open(urlOf("lock", "latin"));
  const { on, sent } = await watched(db);
  const keys = [...keysOf(POOL_SIZE), "a", "☃", "b"];
  const outcomes = await Promise.all(
    keys.map((key) =>
      acquireLock(on, key, TERMS).then((it) => it?.key, (error) => error.reply)
    ),
  );
  assertEquals(outcomes.slice(POOL_SIZE), ["a", "22P05", "b"]);
  assert(sent.some(isBatch));
  await releaseAll(on, { force: true });
});

test("a batch without a reply fails each member, and leaves none of their locks", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("lost")));
  const { on } = await watched(db, async (send) => {
    await send();
    throw Object.assign(new Error("read ECONNRESET"), { code: "ECONNRESET" });
  });
  const keys = [...keysOf(POOL_SIZE), "a", "b"];
  const outcomes = await Promise.all(
    keys.map((key) => acquireLock(on, key, TERMS).catch((error) => error)),
  );
  for (const error of outcomes.slice(POOL_SIZE)) {
    assertInstanceOf(error, LockBackendError);
    assertEquals(error.reply, undefined);
    const isFree = async () => !(await inspectLock(on, error.key)).held;
    await until("its lock is released", isFree);
  }
  await Promise.all(outcomes.slice(0, POOL_SIZE).map((it) => it.release()));
  await on.waitForDiscards!();
});

test("a batch commits durably unless all its members are releases that granted nothing", async () => {
  const url = urlOf("lock", await newDatabase("commits"));
  const client = new pg.Client(url);
  await client.connect();
  let setting = "on";
  let commit = "";
  // With a pool size of 0, all calls are combined.
  const database = new SqlDatabase({
    poolSize: 0,
    run: async (sql) => void await client.query(sql),
    async call(sql, ...values) {
      await client.query(`BEGIN; SET LOCAL synchronous_commit = ${setting}`);
      const { rows: [{ r }] } = await client.query(sql, values);
      const { rows: [shown] } = await client.query("SHOW synchronous_commit");
      await client.query("COMMIT");
      commit = shown.synchronous_commit;
      return r;
    },
  }, () => {});
  type Call = ["acquire" | "release" | "enqueue", ReturnType<typeof claimOf>];
  const commitOf = async (wanted: string, ...calls: Call[]) => {
    setting = wanted;
    await Promise.all(calls.map(([name, claim]) => {
      const request = database.buildSequencedRequest(claim);
      const argument = name === "enqueue" ? [request] : request;
      return database.callFunction(name, argument, "test", claim.key);
    }));
    return commit;
  };
  try {
    await client.query(SETUP);
    const [b, c, d, e] = ["b", "c", "d", "e"].map((it) => claimOf(it));
    await commitOf("on", ["acquire", e]);
    await commitOf("on", ["acquire", b], ["acquire", c], ["acquire", d]);
    await commitOf("on", ["enqueue", claimOf("c")]);
    const [aa, ab] = [claimOf("aa"), claimOf("ab")];
    assertEquals(
      {
        grant: await commitOf("remote_apply", ["acquire", aa], ["release", b]),
        weak: await commitOf("local", ["acquire", ab], ["release", b]),
        handOver: await commitOf("on", ["release", c], ["release", d]),
        noGrant: await commitOf("on", ["release", aa], ["release", e]),
      },
      { grant: "remote_apply", weak: "on", handOver: "on", noGrant: "off" },
    );
  } finally {
    await client.end();
  }
});

test("a release needs a flush only if its batch has not waited for the disk", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("flush")));
  await db.query(SETUP);
  // With a pool size of 0, all calls are combined.
  const adapter = { ...createAdapterOrThrow(db.client), poolSize: 0 };
  const database = new SqlDatabase(adapter, () => {});
  const call = (
    name: "acquire" | "release",
    claim: ReturnType<typeof claimOf>,
  ) =>
    database.callFunction<{ isHurried?: boolean }>(
      name,
      database.buildSequencedRequest(claim),
      "test",
      claim.key,
    );
  const [a, b, c] = ["a", "b", "c"].map((key) => claimOf(key));
  for (const claim of [a, b]) await call("acquire", claim);
  const [durable] = await Promise.all([call("release", a), call("acquire", c)]);
  const hurried = await Promise.all([call("release", b), call("release", c)]);
  assertEquals(
    [durable, ...hurried].map(({ isHurried }) => isHurried),
    [false, true, true],
  );
});

test("a busy client combines the reads and results of once(), and gives each caller its own", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("once")));
  const { on, sent } = await watched(db);
  // A batch of reads stops after the long result, and the last two are read by themselves.
  const results = [...keysOf(56), "two\nlines", "x".repeat(300_000), "a", "b"];
  const runAll = (run: (result: string) => string) =>
    Promise.all(
      results.map((result, i) =>
        once(on, `once ${i}`, () => run(result), { keep: 600 })
      ),
    );
  assertEquals(await runAll((result) => result), results);
  assert(sent.length < 2 * results.length, `${sent.length} statements`);
  sent.length = 0;
  assertEquals(await runAll(() => "again"), results);
  assert(sent.length < results.length / 2, `${sent.length} statements`);
  await releaseAll(on, { force: true });
});

test("a large result is read by itself, so that the other reads don't wait for it", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("large")));
  const large = "x".repeat(600_000);
  const sizes: number[] = [];
  const on = postgres(intercepted(db.client, async (sql, send) => {
    const reply = await send();
    if (sql.includes("'reads:'")) sizes.push(JSON.stringify(reply).length);
    return reply;
  }));
  // The first reads fill the pool, so the large result is the first or the third of its batch.
  for (const count of [POOL_SIZE, POOL_SIZE + 2]) {
    const results = [...keysOf(count), large, "a", "b"];
    const runAll = (run: (result: string) => string) =>
      Promise.all(
        results.map((result, i) =>
          once(on, `${count} ${i}`, () => run(result), { keep: 600 })
        ),
      );
    await runAll((result) => result);
    assertEquals(await runAll(() => "again"), results);
  }
  assert(sizes.length > 0 && Math.max(...sizes) < large.length, `${sizes}`);
  await releaseAll(on, { force: true });
});

test("a result with a short lease doesn't wait for the locked row of another result", async () => {
  const url = urlOf("lock", await newDatabase("short"));
  await using db = await pgKind.open(url);
  const { on, sent } = await watched(db);
  const operator = new pg.Client(url);
  await operator.connect();
  const keys = [...keysOf(POOL_SIZE + 3), "locked"];
  let started = 0;
  const { promise: finished, resolve: finish } = Promise.withResolvers<void>();
  const run = () => (started++, finished);
  const calls = keys.map((key) => once(on, key, run, { keep: 0, ttl: 9 }));
  await until("all functions run", () => started === keys.length);
  await operator.query(
    "BEGIN; SELECT FROM dreamer_lock.locks WHERE key = 'locked' FOR UPDATE",
  );
  finish();
  await Promise.all(calls.slice(0, -1));
  await operator.end();
  await Promise.all(calls);
  assert(!sent.some((sql) => sql.includes("'results:'")));
  await releaseAll(on, { force: true });
});

test("a batch of reads without a reply is sent again, so that no call fails", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("dead")));
  let batches = 0;
  const on = postgres(intercepted(db.client, (sql, send) => {
    const isDead = sql.includes("'reads:'") && batches++ === 0;
    return isDead ? new Promise(() => {}) : send();
  }));
  await inspectLock(on, "first");
  const keys = keysOf(POOL_SIZE + 3);
  const results = keys.map((key) => once(on, key, () => key, { keep: 0 }));
  assertEquals(await Promise.all(results), keys);
  await releaseAll(on);
});

test("extend() doesn't send a statement for each key of a lock", async () => {
  await using db = await pgKind.open(urlOf("lock", await newDatabase("many")));
  const { on, sent } = await watched(db);
  const keys = keysOf(200);
  const lock = await acquireLock(on, keys, { ttl: 60 });
  sent.length = 0;
  await lock.extend(600);
  assert(sent.length < 5, `extend() sent ${sent.length} statements`);
  assert((await inspectLock(on, keys.at(-1)!)).remainingMs! > 60_000);
  await lock.release();
});
