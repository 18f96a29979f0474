/**
 * Increasing fencing tokens: each token for a key is greater than the last, even after data loss.
 */
import { assert, assertEquals, assertRejects } from "@std/assert";
import { Redis } from "ioredis";

import {
  acquireLock,
  type Backend,
  type CommandFunction,
  fencedSet,
  LockBackendError,
  type LockTarget,
  redlock,
  withLock,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres } from "@dreamer/utils/lock/postgres";
import {
  expireOnPostgres,
  postgresUrl,
  runCases,
  useStores,
} from "../contracts/stores.ts";
import { PATIENT } from "../contracts/wait_suite.ts";
import { runtimeClients } from "../../support/redis/clients.ts";
import {
  pgKind,
  runtimePostgresClients,
} from "../../support/postgres/clients.ts";
import { startProxy } from "../../support/network/proxy.ts";
import { startRedis } from "../../support/redis/server.ts";
import { test, timersEnd } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";
import * as cases from "../contracts/cases/fencing.ts";

const stores = useStores();
runCases(stores, cases);

const DAY_MS = 86_400_000;
/** A token that is far ahead of the clock of any server. */
const AHEAD = 2 ** 52;

/** Acquires a lock with fencing, and returns the lock and its token. */
async function acquireFenced(on: LockTarget, key = "k") {
  const lock = await acquireLock(on, key, { ttl: 30, fencing: true });
  const token = lock.fencingToken;
  assert(token !== undefined && Number.isSafeInteger(token));
  return { lock, token };
}

for (const { name, connect, expire, waitWorld } of stores) {
  test(`${name}: fencedSet() refuses the write of a holder whose lease has ended`, async () => {
    await using it = await connect();
    const key = `expired:${name}`;
    const late = await acquireFenced(it.on, key);
    await expire(key);
    const next = await acquireFenced(it.on, key);
    assert(next.token > late.token);
    assertEquals(await fencedSet(it.on, `${key}:doc`, "new", next.token), true);
    assertEquals(
      await fencedSet(it.on, `${key}:doc`, "old", late.token),
      false,
    );
    await next.lock.release();
  });

  test(`${name}: fencedSet() without a ttl remembers the greatest token`, async () => {
    await using it = await connect();
    const written = [];
    for (const token of [1, 3, 2]) {
      written.push(await fencedSet(it.on, `kept:${name}`, `${token}`, token));
    }
    assertEquals(written, [true, true, false]);
  });

  test(
    `${name}: a waiter gets a greater token even if the last one is ahead of the clock`,
    async () => {
      await using world = await waitWorld();
      await using it = await connect();
      const key = `ahead:${name}`;
      const { lock } = await acquireFenced(it.on, key);
      assertEquals(await it.on.raiseFence!(lock, AHEAD), "done");
      const waiting = acquireLock(world.there.on, key, {
        ...PATIENT,
        fencing: true,
      });
      await world.untilQueued(key, 1);
      await lock.release();
      await using next = await waiting;
      assert(next.fencingToken! > AHEAD, `${next.fencingToken}`);
    },
    { allowTimers: "a subscription outlives its last waiter by a second" },
  );
}

for (const { name, open } of runtimePostgresClients) {
  test(`${name}: tokens increase after the table has lost its rows`, async () => {
    await using it = await open(postgresUrl(stores));
    const on = postgres(it.client);
    const first = await acquireFenced(on);
    await it.query("TRUNCATE dreamer_lock.locks");
    const second = await acquireFenced(on);
    assert(second.token > first.token);
    await second.lock.release();
    await timersEnd();
  });
}

for (const { name, open } of runtimeClients) {
  test(`${name}: only the counter stays after a release, and it expires in a day`, async () => {
    await using server = await startRedis();
    await using it = await open(server.url);
    for (
      const [key, fence] of [["k", "{k}:fence"], ["a:{b}", "{b}:a:{b}:fence"]]
    ) {
      const { lock } = await acquireFenced(it.client, key);
      await lock.release();
      assertEquals(await server.command("KEYS", "*"), [fence]);
      const leftMs = Number(await server.command("PTTL", fence));
      assert(leftMs > DAY_MS - 60_000 && leftMs <= DAY_MS);
      await server.command("FLUSHALL");
    }
  });

  test(`${name}: a refused fencedSet() keeps the value, and a corrupt token is an error`, async () => {
    await using server = await startRedis();
    await using it = await open(server.url);
    const late = await acquireFenced(it.client, "lock");
    await server.command("DEL", "lock");
    const next = await acquireFenced(it.client, "lock");
    assertEquals(await fencedSet(it.client, "doc", "new", next.token), true);
    assertEquals(await fencedSet(it.client, "doc", "old", late.token), false);
    assertEquals(await server.command("GET", "doc"), "new");
    await server.command("DEL", "doc");
    await server.command("LPUSH", "doc", "a list of somebody's");
    assertEquals(await fencedSet(it.client, "doc", "x", next.token), true);
    await server.command("DEL", "doc:seen", "{doc}:seen");
    await server.command("LPUSH", "{doc}:seen", "no token");
    await assertRejects(
      () => fencedSet(it.client, "doc", "y", next.token),
      LockBackendError,
    );
    await next.lock.release();
  });
}

test("Redis: tokens increase after a lost counter, a restart, and a clock that is set back", async () => {
  await using keeping = await startRedis({
    args: ["--appendonly", "yes", "--appendfsync", "always"],
  });
  await using empty = await startRedis();
  for (const server of [keeping, empty]) {
    const redis = new Redis(server.url, { retryStrategy: () => 20 });
    redis.on("error", () => {});
    const tokens: number[] = [];
    const turn = async () => {
      const { lock, token } = await acquireFenced(redis);
      tokens.push(token);
      await lock.release();
    };
    await turn();
    await turn();
    await server.command("DEL", "{k}:fence");
    await turn();
    await server.restart();
    await turn();
    await server.command("FLUSHALL");
    await turn();
    // If the counter is ahead of the server's clock, the tokens continue from the counter.
    await server.command("SET", "{k}:fence", AHEAD);
    await turn();
    assertEquals(tokens.at(-1), AHEAD + 1, "digits were lost");
    const sorted = [...new Set(tokens)].sort((a, b) => a - b);
    assertEquals(tokens, sorted);
    redis.disconnect();
  }
});

test("Redis: a token costs no extra round trip, and a resent attempt gets the same token", async () => {
  await using server = await startRedis();
  await using wire = await startProxy(server.port);
  const redis = new Redis(wire.url, { retryStrategy: () => 20 });
  redis.on("error", () => {});
  // Warm up twice, because the first attempt uses another script, which also checks permissions.
  for (let i = 0; i < 2; i++) await (await acquireFenced(redis)).lock.release();
  const before = wire.requests.length;
  const { lock } = await acquireFenced(redis);
  assertEquals(wire.requests.length - before, 1);
  await lock.release();
  const dropped = wire.dropRepliesAfter("evalsha");
  const again = await acquireFenced(redis);
  await dropped;
  assertEquals(
    await server.command("GET", "{k}:fence"),
    String(again.token),
    "another one was drawn for the second sending",
  );
  assertEquals(await again.lock.release(), true);
  redis.disconnect();
});

test("Redis: a polling waiter gets a greater token even if the counter was evicted", async () => {
  await using server = await startRedis();
  const redis = new Redis(server.url);
  // A command function can't subscribe, so its waiters poll.
  const send: CommandFunction = ([name, ...words]) =>
    redis.call(name, ...words);
  const options = { ttl: 30, fencing: true, waitMs: 25_000 } as const;
  const first = await acquireLock(send, "k", options);
  const waiting = acquireLock(send, "k", options);
  await until(
    "it is queued",
    async () => await server.command("ZCARD", "{k}:line") === 1,
  );
  // Grant and evict in one script, so that the waiter can't poll in between.
  const keys = ["k", "{k}:line", "{k}:fence"];
  const owner = await server.command("EVAL", GRANT_AND_EVICT, 3, ...keys);
  const next = await waiting;
  assertEquals(next.owner, owner);
  assert(next.fencingToken! > first.fencingToken!);
  await next.release();
  const last = await acquireLock(send, "k", options);
  assert(last.fencingToken! > next.fencingToken!);
  await last.release();
  redis.disconnect();
});

/** Gives the lock to the first waiter, and deletes the counter. */
const GRANT_AND_EVICT = `local head = redis.call("ZPOPMIN", KEYS[2])[1]
local owner = string.match(head, "^%d+ %d+ (.*)$")
redis.call("SET", KEYS[1], owner, "PX", 30000)
redis.call("DEL", KEYS[3])
return owner`;

test("PostgreSQL: a sweep keeps the tokens of locks and of fencedSet()", async () => {
  await using db = await pgKind.open(postgresUrl(stores));
  const on = postgres(db.client);
  const { lock } = await acquireFenced(on, "swept");
  await on.raiseFence!(lock, AHEAD);
  await expireOnPostgres(db, "swept");
  await fencedSet(on, "swept:doc", "new", 3);
  await db.query(`SELECT dreamer_lock.sweep('{"idleMs": 0}')`);
  assertEquals(await fencedSet(on, "swept:doc", "old", 2), false);
  const next = await acquireFenced(on, "swept");
  assert(next.token > AHEAD, `${next.token}`);
  await next.lock.release();
});

test("PostgreSQL: a sweep keeps the token of fencedSet() if the same key has an expired lock", async () => {
  await using db = await pgKind.open(postgresUrl(stores));
  const on = postgres(db.client);
  await acquireLock(on, "swept:both");
  await expireOnPostgres(db, "swept:both");
  await fencedSet(on, "swept:both", "new", 3);
  await db.query(`SELECT dreamer_lock.sweep('{"idleMs": 0}')`);
  assertEquals(await fencedSet(on, "swept:both", "old", 2), false);
});

/** Returns a fencing token that `quorum` grants while the key is taken on `member`. */
function tokenWithout(
  quorum: Backend,
  member: Backend,
  waitMs = 0,
): Promise<number> {
  const options = { fencing: true, waitMs };
  const read = () =>
    withLock(quorum, "q", (lock) => lock.fencingToken!, options);
  return withLock(member, "q", read, PATIENT);
}

test(
  "PostgreSQL: the tokens of a quorum increase even if the clock of one member is ahead",
  async () => {
    await using db = await pgKind.open(postgresUrl(stores));
    const [a, b, c] = ["a:", "b:", "c:"]
      .map((keyPrefix) => postgres(db.client, { keyPrefix }));
    const quorum = redlock([a, b, c], { serverTimeoutMs: 20_000 });
    await withLock(a, "q", () => {}, { fencing: true });
    await db.query(
      `UPDATE dreamer_lock.locks SET token = ${AHEAD} WHERE key = 'a:q'`,
    );
    const first = await tokenWithout(quorum, c);
    assert(first > AHEAD, "the first token is too small");
    // This call has to wait, because the last member may not have released its late vote yet.
    const second = await tokenWithout(quorum, a, PATIENT.waitMs);
    assert(second > first, "the second token is too small");
  },
  { allowTimers: "a subscription outlives its last waiter by a second" },
);

test("a quorum grants no token that only a minority remembers", async () => {
  const [a, b, c] = [memory(), memory(), memory()];
  await withLock(a, "q", (lock) => a.raiseFence!(lock, AHEAD));
  const { raiseFence } = b;
  b.raiseFence = () => Promise.reject(new LockBackendError("q", "no reply"));
  const quorum = redlock([a, b, c]);
  const first = await tokenWithout(quorum, c).catch(() => 0);
  b.raiseFence = raiseFence!;
  assert(await tokenWithout(quorum, a) > first);
});
