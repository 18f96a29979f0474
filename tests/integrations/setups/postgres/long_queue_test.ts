/** PostgreSQL's work for each waiter or holder doesn't grow with their number. */
import { assert, assertEquals } from "@std/assert";
import pg from "pg";

import {
  acquireLock,
  listLocks,
  redlock,
  releaseAll,
} from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { postgres, SETUP } from "@dreamer/utils/lock/postgres";
import { claimOf } from "../../../support/redis/direct.ts";
import { usePostgres } from "../../../support/servers.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const MANY = 100;

let client: pg.Client;
const url = (port: number = server.port): string =>
  `postgres://lock@127.0.0.1:${port}/lock`;
const server = usePostgres({
  async setUp() {
    client = new pg.Client(url());
    await client.connect();
    await client.query(SETUP);
  },
  tearDown: () => client.end(),
});

/** The replies of a function that takes several requests. */
async function call(name: string, argument: object) {
  const text = `SELECT dreamer_lock.${name}($1)::jsonb AS replies`;
  const { rows } = await client.query(text, [JSON.stringify(argument)]);
  return Object.values<Record<string, number>>(rows[0].replies);
}

/** Returns how much `work` increases a statistics counter of `table`. */
async function count(
  counter: string,
  table: string,
  work: () => Promise<void>,
): Promise<number> {
  const text =
    `SELECT ${counter} AS n FROM pg_stat_xact_user_tables WHERE relname = $1`;
  const read = async () => +(await client.query(text, [table])).rows[0].n;
  await client.query("BEGIN");
  try {
    const before = await read();
    await work();
    return await read() - before;
  } finally {
    await client.query("COMMIT");
  }
}

/** A request whose process counts as alive, because the server can't see whether it listens. */
const requestOf = (key: string, permits: number) => (
  { ...claimOf(key, permits, "0123456789abcdef*"), fencing: false, seq: 1 }
);

/** Enqueues new requests, and returns them in the form in which they poll. */
async function enqueue(key: string, permits: number[]) {
  const requests = permits.map((each) => requestOf(key, each));
  const replies = await call("enqueue", requests);
  return requests.map((it, i) => ({ ...it, ticket: replies[i].ticket }));
}

test("a poll for many waiters doesn't scan the queue once for each of them", async () => {
  await enqueue("queue", [2, 2]);
  let waiting: object[] = [];
  const entering = await count("idx_tup_fetch", "queue", async () => {
    waiting = await enqueue("queue", Array(MANY).fill(2));
  });
  const repeating = await count("idx_tup_fetch", "queue", async () => {
    const replies = await call("enqueue", waiting.toReversed());
    assertEquals(
      replies.map(({ position }) => position),
      waiting.map((_, i) => MANY - i),
    );
  });
  assert(entering > 0 && entering < 5 * MANY, `${entering} rows`);
  assert(repeating > 0 && repeating < 5 * MANY, `${repeating} rows`);
});

test("an attempt that loses a race leaves no dead row for its owner's later attempts to read", async () => {
  const acquire = "SELECT dreamer_lock.acquire($1)::jsonb AS reply";
  const blocked = "SELECT FROM pg_locks WHERE NOT granted";
  const winner = new pg.Client(url());
  await winner.connect();
  try {
    await winner.query("BEGIN");
    await winner.query(acquire, [requestOf("raced", 0)]);
    const inserted = await count("n_tup_ins", "queue", async () => {
      const request = { ...requestOf("raced", 0), owner: "custom" };
      const losing = client.query(acquire, [request]);
      await until(
        "it waits for the winner",
        async () => (await winner.query(blocked)).rows.length > 0,
      );
      await winner.query("COMMIT");
      const { granted, retryAfterMs } = (await losing).rows[0].reply;
      assertEquals([granted, retryAfterMs > 0], [false, true]);
    });
    assertEquals(inserted, 0);
  } finally {
    await winner.end();
  }
});

test("attempts for a semaphore without waiters leave no dead rows, whether granted or refused", async () => {
  const grants: boolean[] = [];
  const inserted = await count("n_tup_ins", "queue", async () => {
    for (let i = 0; i < 3; i++) {
      const { rows } = await client.query(
        "SELECT dreamer_lock.acquire($1)::jsonb AS reply",
        [requestOf("full", 2)],
      );
      grants.push(rows[0].reply.granted);
    }
  });
  assertEquals([grants, inserted], [[true, true, false], 0]);
});

test("an attempt behind a waiter is refused despite a free permit, and leaves no dead row", async () => {
  await call("enqueue", [requestOf("behind", 2)]);
  await call("enqueue", [requestOf("behind", 0)]);
  const inserted = await count("n_tup_ins", "queue", async () => {
    const { rows } = await client.query(
      "SELECT dreamer_lock.acquire($1)::jsonb AS reply",
      [requestOf("behind", 2)],
    );
    assertEquals(rows[0].reply.granted, false);
  });
  assertEquals(inserted, 0);
});

test("waiters that poll together get the same replies as they would alone", async () => {
  const [sooner, later] = [requestOf("mixed", 2), requestOf("mixed", 2)];
  await call("enqueue", [sooner, { ...later, ttlMs: 600_000 }]);
  const all = await enqueue("mixed", [2, 2, 0, 2, 0, 0, 2, 2, 2]);
  await enqueue("other", [0]);
  const [elsewhere] = await enqueue("other", [0]);
  // Two belong to another process, and the server has dropped one.
  const ours = [...all.filter((_, i) => i !== 1 && i !== 6), elsewhere];
  const drop =
    "WITH gone AS (DELETE FROM dreamer_lock.queue WHERE owner = $1) " +
    "UPDATE dreamer_lock.locks SET waiting = waiting - 1 WHERE id = 'mixed'";
  const poll = async (batches: object[][]) => {
    await client.query(drop, [all[7].owner]);
    await client.query("UPDATE dreamer_lock.queue SET asked = asked - 1000");
    const replies = [];
    for (const batch of batches) replies.push(...await call("enqueue", batch));
    return replies.map(({ ticket, position, wasDropped, retryAfterMs }) => (
      { ticket, position, wasDropped, isLong: retryAfterMs > 60_000 }
    ));
  };
  const alone = await poll(ours.map((each) => [each]));
  const { rows: [{ since }] } = await client.query(
    "SELECT dreamer_lock.ms() AS since",
  );
  assertEquals(await poll([ours]), alone);
  const polled = "SELECT FROM dreamer_lock.queue WHERE asked >= $1";
  assertEquals((await client.query(polled, [since])).rowCount, ours.length);
});

test("renewing many holders of one key writes its row only once", async () => {
  const holders = await enqueue("held", Array(MANY).fill(MANY));
  const [alone] = await enqueue("alone", [0]);
  const strangers = [requestOf("held", MANY), requestOf("unknown", 0)];
  const claims = [...strangers, holders[0], alone, ...holders.slice(1)]
    .map((claim) => ({ ...claim, ttlMs: 600_000 }));
  const written = await count("n_tup_upd", "locks", async () => {
    assertEquals<unknown>(
      await call("extend", { atLeast: true, claims }),
      claims.map((_, i) => i < strangers.length ? "absent" : "done"),
    );
  });
  const renewed = "SELECT FROM dreamer_lock.locks, jsonb_each(holders) each " +
    "WHERE id IN ('held', 'alone') AND (each.value->>1)::float8 > dreamer_lock.ms() + 60000";
  assertEquals(
    [written, (await client.query(renewed)).rowCount],
    [2, MANY + 1],
  );
});

test("the polls of waiters don't lock the row that an exclusive holder has to renew", async () => {
  const [holder, ...waiters] = await enqueue("led", [0, 0, 2]);
  const other = new pg.Client(url());
  await other.connect();
  await client.query("BEGIN");
  try {
    for (const [i, waiter] of waiters.entries()) {
      const [{ position, retryAfterMs }] = await call("enqueue", [waiter]);
      assertEquals([position, retryAfterMs > 0], [i + 1, true]);
    }
    const claims = JSON.stringify({ atLeast: true, claims: [holder] });
    const renew = "SELECT dreamer_lock.extend($1)::jsonb->>'1' AS verdict";
    assertEquals((await other.query(renew, [claims])).rows, [{
      verdict: "done",
    }]);
  } finally {
    await Promise.all([client.query("COMMIT"), other.end()]);
  }
});

for (const where of ["alone", "in a quorum"]) {
  test(`${where}: listing many locks takes few statements, so renewals still get a connection`, async () => {
    const pool = new pg.Pool({ connectionString: url(), max: 1 });
    const one = postgres(pool);
    const on = where === "alone"
      ? one
      : redlock([one, memory(), memory()], { serverTimeoutMs: 10_000 });
    try {
      const keys = Array.from({ length: MANY }, (_, i) => `listed:${i}`);
      for (const key of keys) await acquireLock(on, key, { label: key });
      // A quorum does not wait for its slowest server.
      const isIdle = () => pool.idleCount === 1 && pool.waitingCount === 0;
      await until("the pool is idle", isIdle);
      let statements = 0;
      pool.on("acquire", () => statements++);
      const listed = [];
      for await (const { key, label } of listLocks(on, "listed:*")) {
        assertEquals(label, key);
        listed.push(key);
      }
      await until("the pool is idle", isIdle);
      assertEquals([listed.sort(), statements], [keys.sort(), 2]);
    } finally {
      await releaseAll(on, { force: true });
      await pool.end();
    }
  });
}

test("while a lock is held, the withdrawals of many waiters don't hold up other statements", async () => {
  // Avoid the delays of `npm run shake`, with which 400 round trips outlast the release's time limit.
  const { rows: [{ port }] } = await client.query("SHOW port");
  const pool = new pg.Pool({ connectionString: url(port), max: 1 });
  const on = postgres(pool);
  const queue = "SELECT FROM dreamer_lock.queue WHERE id = 'left'";
  const waiting = async () => (await pool.query(queue)).rows.length;
  const abort = new AbortController();
  try {
    const lock = await acquireLock(on, "left", { ttl: 600 });
    const options = { fencing: true, waitMs: 60_000, signal: abort.signal };
    for (let i = 0; i < 4 * MANY; i++) {
      acquireLock(on, "left", options).catch(() => {});
    }
    await until("all wait", async () => await waiting() === 4 * MANY);
    abort.abort();
    assert(await waiting() > 0, "it has waited for all");
    // After the release, all withdrawals are sent, because the pool may be closed next.
    await lock.release();
    assertEquals(await waiting(), 0);
  } finally {
    await releaseAll(on, { force: true });
    await pool.end();
  }
});
