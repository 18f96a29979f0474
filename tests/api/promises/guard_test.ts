/**
 * Guarded transactions: after `guard()`, no one else can acquire the lock until the transaction
 * ends.
 */
import { assertEquals, assertFalse, assertRejects } from "@std/assert";
import pg from "pg";

import {
  acquireLock,
  type Backend,
  DistributedLock,
  inspectLock,
  lead,
  LockBackendError,
  LockLostError,
  withLock,
} from "@dreamer/utils/lock";
import { guard, postgres } from "@dreamer/utils/lock/postgres";
import { expireOnPostgres } from "../contracts/stores.ts";
import { untilNotifiable } from "../../support/notifiable.ts";
import { FakeClock, settle } from "../../support/time/fake_clock.ts";
import {
  type OpenPostgres,
  pgKind,
  runtimePostgresClients,
} from "../../support/postgres/clients.ts";
import { usePostgres } from "../../support/servers.ts";
import { test } from "../../support/test.ts";
import { whileUncommitted } from "../../support/postgres/uncommitted.ts";
import { until } from "../../support/time/until.ts";
import { withClock } from "../../support/time/with_clock.ts";

const STAYS_SUBSCRIBED = {
  allowTimers: "a subscription outlives its last waiter by a second",
};

let admin: OpenPostgres;
const server = usePostgres({
  async setUp() {
    admin = await pgKind.open(server.url);
    await admin.query("CREATE TABLE entry (key text, text text)");
  },
  tearDown: () => admin.close(),
});

const textsOf = async (key: string, { query }: OpenPostgres = admin) =>
  (await query(`SELECT text FROM entry WHERE key = '${key}' ORDER BY text`))
    .map(({ text }) => text);

const untilWaiting = (on: Backend, key: string, count: number) =>
  until(
    `${count} in the queue`,
    async () => (await inspectLock(on, key)).waiting === count,
  );

for (const kind of runtimePostgresClients) {
  const { name } = kind;

  test(
    `${name}: no one acquires the lock until a guarded transaction has ended`,
    async () => {
      await using here = await kind.open(server.url);
      await using there = await pgKind.open(server.url);
      const key = `guard:${name}:late`;
      let next: Promise<string[]> | undefined;
      const result = await withLock(
        postgres(here.client),
        key,
        (lock) =>
          here.transaction(async (tx, query) => {
            await guard(tx, lock);
            await expireOnPostgres(admin, key);
            const on = postgres(there.client);
            let hasEntered = false;
            next = withLock(on, key, async () => {
              hasEntered = true;
              return await textsOf(key) as string[];
            }, { waitMs: 30_000 });
            await until(
              "the server has decided on the next caller",
              async () => hasEntered || (await inspectLock(on, key)).waiting,
            );
            assertFalse(hasEntered, "two holders");
            await query(`INSERT INTO entry VALUES ('${key}', 'written')`);
            return "committed";
          }),
        { ttl: 60 },
      );
      // The lease has expired, but withLock() must resolve, or its caller might repeat committed
      // work.
      assertEquals(result, "committed");
      assertEquals(await next, ["written"]);
    },
    STAYS_SUBSCRIBED,
  );

  test(`${name}: no write of a lost lock is committed`, async () => {
    await using here = await kind.open(server.url);
    const on = postgres(here.client);
    const key = `guard:${name}:lost`;
    const lock = await acquireLock(on, key, { ttl: 60 });
    await expireOnPostgres(admin, key);
    const next = await acquireLock(postgres(admin.client), key, { ttl: 60 });
    const write = (lock: DistributedLock) =>
      here.transaction(async (tx, query) => {
        await query(`INSERT INTO entry VALUES ('${key}', '${lock === next}')`);
        await guard(tx, lock);
      });
    await assertRejects(() => write(lock), LockLostError);
    await write(next);
    assertEquals(await textsOf(key), ["true"]);
    await next.release();
  });
}

const OR_NULL = { throwOnFail: false } as const;

/** What can happen to a lock while its guarded transaction is open. */
const MEANWHILE: Record<
  string,
  (on: Backend, lock: DistributedLock) => Promise<unknown>
> = {
  "its lease ends": (_, { key }) => expireOnPostgres(admin, key),
  "it is released": (_, lock) => lock.release(),
  async "a waiter gives up"(on, { key }) {
    await expireOnPostgres(admin, key);
    const abort = new AbortController();
    const { signal } = abort;
    const waiting = acquireLock(on, key, { waitMs: 30_000, signal });
    await untilWaiting(on, key, 1);
    abort.abort(new Error("enough"));
    await assertRejects(() => waiting, Error, "enough");
    await untilWaiting(on, key, 0);
  },
  async "the table is swept"(_, { key }) {
    await expireOnPostgres(admin, key);
    await admin.query(`SELECT dreamer_lock.sweep('{"idleMs": 0}')`);
  },
};

for (const [what, happen] of Object.entries(MEANWHILE)) {
  test(`a guarded lock stays taken if ${what}`, async () => {
    const on = postgres(admin.client);
    const key = `guard:${what}`;
    const lock = await acquireLock(on, key, { ttl: 60 });
    await admin.transaction(async (tx) => {
      await guard(tx, lock);
      await happen(on, lock);
      assertEquals(await acquireLock(on, key, OR_NULL), null);
      assertEquals(await acquireLock(on, [key, "another"], OR_NULL), null);
    });
  }, STAYS_SUBSCRIBED);
}

test("withLock() reports a lost lock although its function caught the error of guard()", async () => {
  const run = async (lock: DistributedLock) => {
    await expireOnPostgres(admin, lock.key);
    await admin.transaction((tx) => guard(tx, lock)).catch(() => {});
  };
  await assertRejects(
    () => withLock(postgres(admin.client), "guard:caught", run),
    LockLostError,
  );
});

test("a guarded transaction does not block maintenance of the table", async () => {
  await using here = await pgKind.open(server.url);
  await withLock(
    postgres(here.client),
    "guard:vacuum",
    (lock) =>
      here.transaction(async (tx, query) => {
        await guard(tx, lock);
        const held = "SELECT relation::regclass::text FROM pg_locks " +
          "WHERE pid = pg_backend_pid() AND relation::regclass::text LIKE 'dreamer_lock%'";
        assertEquals(await query(held), []);
      }),
  );
});

test(
  "lead() runs fn again after a loss, even if fn has guarded a transaction",
  async () => {
    await using here = await pgKind.open(server.url);
    let terms = 0;
    const result = await lead(
      postgres(here.client),
      "guard:lead",
      async (lock) => {
        if (++terms > 1) return "led again";
        await here.transaction((tx) => guard(tx, lock));
        await expireOnPostgres(admin, lock.key);
        await assertRejects(() => lock.extend(), LockLostError);
        return "lost";
      },
      { ttl: 60 },
    );
    assertEquals(result, "led again");
  },
  STAYS_SUBSCRIBED,
);

test("guard() rejects for a lock that was deleted", async () => {
  const on = postgres(admin.client);
  const lock = await acquireLock(on, "guard:deleted", { ttl: 60 });
  await admin.query(
    "DELETE FROM dreamer_lock.locks WHERE key = 'guard:deleted'",
  );
  const { message } = await assertRejects(
    () => admin.transaction((tx) => guard(tx, lock)),
    LockLostError,
  );
  assertEquals(
    message,
    'Lost the lock "guard:deleted": it is no longer held, is in another ' +
      "database, or was acquired after the transaction's first statement",
  );
  await lock.release();
});

test("guard() rejects for a lock that is released by force concurrently", async () => {
  const lock = await acquireLock(postgres(admin.client), "guard:forced");
  const request = { key: lock.key, owners: [lock.owner] };
  const guarded = () => admin.transaction((tx) => guard(tx, lock));
  await assertRejects(
    () => whileUncommitted(admin, ["force_release", request], guarded),
    LockLostError,
  );
  await lock.release();
});

test("guard() refuses a lock that is in another database", async () => {
  const lock = await acquireLock(postgres(admin.client), "k", { ttl: 60 });
  await using other = await pgKind.open(
    server.url.replace(/lock$/, "postgres"),
  );
  const { message } = await assertRejects(
    () => other.transaction((tx) => guard(tx, lock)),
    TypeError,
  );
  assertEquals(
    message,
    'Cannot guard a transaction with the lock "k": the lock is in another database',
  );
  await lock.release();
});

test(
  "a waiter in the same process also waits for a guarded transaction",
  async () => {
    const on = postgres(admin.client);
    const key = "guard:local";
    const first = await acquireLock(on, key);
    const transactions: Promise<unknown>[] = [];
    let open = 0;
    const calls = [1, 2, 3].map(() =>
      withLock(on, key, async (lock) => {
        // The function returns while its transaction is still open.
        await new Promise<void>((resolve, reject) => {
          const transaction = admin.transaction(async (tx, query) => {
            await guard(tx, lock);
            assertEquals(++open, 1, "transactions that are open");
            resolve();
            await query("SELECT pg_sleep(0.02)");
            open--;
          });
          transaction.catch(reject);
          transactions.push(transaction);
        });
      }, { waitMs: 30_000 })
    );
    await until(
      "one waits",
      async () =>
        (await admin.query("SELECT FROM dreamer_lock.queue")).length > 0,
    );
    await first.release();
    await Promise.all(calls);
    await Promise.all(transactions);
  },
  STAYS_SUBSCRIBED,
);

test(
  "none of several guarded keys is handed to a waiter in the same process",
  async () => {
    // The fake clock stands still, so the time limit for a hand-off never passes.
    const on = withClock(postgres(admin.client), new FakeClock());
    const keys = ["guard:first", "guard:second"];
    const abort = new AbortController();
    const options = { waitMs: 30_000, signal: abort.signal };
    const holder = await acquireLock(postgres(admin.client), keys[1]);
    const several = acquireLock(on, keys, options);
    await untilWaiting(on, keys[1], 1);
    const next = acquireLock(on, keys[1], options)
      .then(() => "granted", (reason) => reason);
    await holder.release();
    const lock = await several;
    await admin.transaction(async (tx) => {
      await guard(tx, lock);
      await lock.release();
      await settle();
      abort.abort("still waiting");
      assertEquals(await next, "still waiting");
    });
    await untilWaiting(on, keys[1], 0);
  },
  STAYS_SUBSCRIBED,
);

test(
  "a waiter is told to poll if the lock is released before its transaction ends",
  async () => {
    const on = postgres(admin.client);
    const key = "guard:early";
    const lock = await acquireLock(on, key, { ttl: 60 });
    const waiting = acquireLock(on, key, { waitMs: 30_000, localTurns: 0 });
    await untilNotifiable({ on }, key);
    const [{ inbox }] = await admin.query(
      `SELECT dreamer_lock.inbox(owner) AS inbox FROM dreamer_lock.queue WHERE id = '${key}'`,
    );
    const listener = new pg.Client(server.url);
    const payloads: (string | undefined)[] = [];
    listener.on(
      "notification",
      ({ payload }: { payload?: string | undefined }) =>
        void payloads.push(payload),
    );
    await listener.connect();
    await listener.query(`LISTEN "lock:inbox:${inbox}"`);
    await admin.transaction(async (tx) => {
      await guard(tx, lock);
      await lock.release();
      await until("it is told", () => payloads.includes("look"));
    });
    await (await waiting).release();
    await listener.end();
  },
  STAYS_SUBSCRIBED,
);

test("several keys are guarded by one statement", async () => {
  const on = postgres(admin.client);
  const keys = ["guard:it's", "guard:\0\\ключ"];
  const lock = await acquireLock(on, keys, { ttl: 60 });
  await admin.transaction(async (tx, query) => {
    await guard(tx, lock);
    const [{ n }] = await query(`SELECT count(*)::int AS n FROM pg_locks
      WHERE locktype = 'advisory' AND pid = pg_backend_pid()`);
    assertEquals(n, keys.length);
  });
  await lock.release();
});

test("under stricter isolation levels, guard() fails with 40001, which tells clients to retry", async () => {
  const on = postgres(admin.client);
  for (const level of ["REPEATABLE READ", "SERIALIZABLE"]) {
    const lock = await acquireLock(on, "guard:strict", { ttl: 60 });
    const begin = `SET TRANSACTION ISOLATION LEVEL ${level}`;
    await admin.transaction(async (tx, query) => {
      await query(begin);
      await guard(tx, lock);
      // guard() doesn't lock the row, so the lock can still be extended.
      await lock.extend();
    });
    const error = await assertRejects(() =>
      admin.transaction(async (tx, query) => {
        await query(`${begin}; SELECT 1 FROM entry`);
        await lock.extend();
        await guard(tx, lock);
      })
    );
    assertEquals((error as { code?: string }).code, "40001");
    await lock.release();
  }
});

test("nobody resumes a lock until its guarded transaction has ended", async () => {
  await using there = await pgKind.open(server.url);
  const on = postgres(there.client, { keyPrefix: "shop:" });
  // The schema identifies a long key by its hash.
  const keys = ["guard:resumed", `guard:\\${"é".repeat(250)}`];
  for (const key of [...keys, keys]) {
    const lock = await acquireLock(on, key);
    const json = await admin.transaction(async (tx) => {
      await guard(tx, lock);
      const json = lock.handOver();
      await assertRejects(
        () => DistributedLock.resume(on, json),
        LockBackendError,
        "a guarded transaction of its holder is still open",
      );
      return json;
    });
    const resumed = await DistributedLock.resume(on, json);
    assertEquals(await resumed.release(), true);
  }
});

test("a refused resume() leaves all keys for the next attempt", async () => {
  await using there = await pgKind.open(server.url);
  const on = postgres(there.client);
  const lock = await acquireLock(on, ["guard:first", "guard:second"]);
  let resume!: () => Promise<DistributedLock>;
  let refused!: Promise<unknown>;
  const secondKeyTried = Promise.withResolvers<void>();
  const { rename } = on;
  on.rename = (claim, owner) => {
    if (claim.key === "guard:second") secondKeyTried.resolve();
    return rename!.call(on, claim, owner);
  };
  await admin.transaction(async (tx) => {
    await guard(tx, lock);
    const json = lock.handOver();
    resume = () => DistributedLock.resume(on, json);
    refused = assertRejects(resume, LockBackendError, "is still open");
    // If resume() wrongly continues with the second key, commit so that it takes that key over.
    await Promise.race([refused, secondKeyTried.promise]);
  });
  await refused;
  assertEquals(await (await resume()).release(), true);
});
