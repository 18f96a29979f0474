/** A sweep works in short steps, reaches every unused row, spares all others, and then pauses. */
import { assert, assertEquals } from "@std/assert";
import { readFileSync } from "node:fs";

import {
  acquireLock,
  fencedSet,
  type LockTarget,
  once,
  withLock,
} from "@dreamer/utils/lock";
import { postgres, SETUP } from "@dreamer/utils/lock/postgres";
import { settle } from "../../../support/time/fake_clock.ts";
import {
  intercepted,
  type OpenPostgres,
  pgKind,
  pglite,
} from "../../../support/postgres/clients.ts";
import { setupOf } from "../../../support/postgres/revisions.ts";
import {
  addResults,
  countRows,
  releaseAfterAMinute,
  rowsReadBy,
} from "../../../support/postgres/rows.ts";
import { spawnScript } from "../../../support/processes/process.ts";
import { useDatabases } from "./databases.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const { newDatabase, urlOf } = useDatabases();

/** Opens a new database as its owner. It has the schema, which the role `app` may use. */
async function open(name: string, setup = SETUP): Promise<OpenPostgres> {
  const db = await pgKind.open(urlOf("lock", await newDatabase(name)));
  await db.query(`${setup}; GRANT USAGE ON SCHEMA dreamer_lock TO app`);
  return db;
}

/** Makes one call of `sweep`, and returns its result. */
async function sweep({ query }: Pick<OpenPostgres, "query">, argument = "{}") {
  const [{ next }] = await query(
    `SELECT dreamer_lock.sweep('${argument}') AS next`,
  );
  return String(next);
}

/** Finishes a sweep in the way that the processes of every release do. */
async function sweepAll(db: OpenPostgres, argument = "{}") {
  while (argument.startsWith("{")) argument = await sweep(db, argument);
}

/** The argument for a call whose time is up as soon as it has started. */
const SHORTEST = '{"forMs": 0}';

test("a call of a sweep stops at its time limit, even among rows that are all kept", async () => {
  await using db = await open("bounded");
  await addResults(db, "a", 1, "expired");
  await addResults(db, "b", 20_000, "kept");
  const rows = await rowsReadBy(db, `SELECT dreamer_lock.sweep('${SHORTEST}')`);
  assert(rows > 0 && rows < 2_000, `it read ${rows} rows`);
});

test("a call of a sweep removes only a part of a backlog, however much time it has", async () => {
  await using db = await open("backlog");
  await addResults(db, "a", 2_500, "expired");
  await sweep(db, '{"forMs": 600000}');
  assert(await countRows(db) > 1_000);
  await sweepAll(db, '{"forMs": 600000}');
  assertEquals(await countRows(db), 0);
});

test("one call of a sweep forgets all old withdrawals", async () => {
  await using db = await open("withdrawals");
  await db.query(`INSERT INTO dreamer_lock.withdrawn
    SELECT 'owner', i, 1, 1 FROM generate_series(1, 30000) i`);
  await sweep(db);
  assertEquals(await countRows(db, "withdrawn"), 0);
});

test("any caller continues a sweep where it stopped, even a day later", async () => {
  await using db = await open("continued");
  await addResults(db, "a", 3, "expired");
  await addResults(db, "b", 2_000, "kept");
  await addResults(db, "c", 3, "expired");
  while ((await sweep(db, SHORTEST)).startsWith("{")) {
    await db.query("UPDATE dreamer_lock.withdrawn SET at = at - 86400000");
  }
  assertEquals(
    [await countRows(db), await countRows(db, "withdrawn")],
    [2_000, 0],
  );
  assertEquals(await sweep(db), "null");
});

test("only one call sweeps at a time, even in a copy of the schema without data", async () => {
  await using db = await open("single");
  await db.query("TRUNCATE dreamer_lock.swept");
  await db.transaction(async (_, query) => {
    assertEquals(await sweep({ query }), "0");
    assertEquals(await sweep(db), "null");
  });
});

test("a sweep that has started on revision 5 leaves nothing behind after an upgrade", async () => {
  await using db = await open("upgraded", setupOf(5));
  await addResults(db, "a", 1_500, "expired");
  const next = await sweep(db, '{"idleMs": 0}');
  await db.query(SETUP);
  await sweepAll(db, next);
  assertEquals(await countRows(db), 0);
});

test("the statement that docs/postgres.md schedules finishes a sweep, and needs only USAGE", async () => {
  const file = new URL("../../../../docs/postgres.md", import.meta.url);
  const [, statement] = /```sql\n([^`]*sweep[^`]*)```/.exec(
    readFileSync(file, "utf8"),
  )!;
  await using db = await open(`postgres_page`);
  await using app = await pgKind.open(urlOf("app", `postgres_page`));
  await addResults(db, "a", 1_000, "kept");
  await addResults(db, "b", 2_500, "expired");
  await app.query(statement);
  assertEquals(await countRows(db), 1_000);
});

const SWEEPER = new URL(
  "../../../support/programs/sweeper.ts",
  import.meta.url,
);

for (const [name, setup] of [["previous", setupOf(5)], ["current", SETUP]]) {
  test(`a process finishes its sweep on the ${name} revision before it exits`, async () => {
    await using db = await open(name, setup);
    await addResults(db, "a", 4_500, "expired");
    await using sweeper = spawnScript(SWEEPER, [urlOf("app", name)]);
    await sweeper.exited;
    assertEquals(await countRows(db), 1);
  });
}

const HOUR = { ttl: 3_600, throwOnFail: false } as const;

/**
 * Calls `use` with a new key in each of 25 minutes, by this process's clock. Returns when each sweep
 * began, and after which SQL function.
 */
async function sweepsOf(
  db: OpenPostgres,
  use: (on: LockTarget, key: string) => Promise<unknown>,
): Promise<{ minute: number; after: string }[]> {
  // While the server's clock stands still, a small sweep needs only one call, even on a busy machine.
  await db.query(`CREATE OR REPLACE FUNCTION dreamer_lock.ms() RETURNS float8
    LANGUAGE sql AS 'SELECT ${Date.now()}::float8'`);
  const sweeps: { minute: number; after: string }[] = [];
  let minute = 0;
  let after = "";
  const on = postgres(intercepted(db.client, (sql, send) => {
    const name = /dreamer_lock\.(\w+)\(\$1/.exec(sql)?.[1];
    if (name === "sweep") sweeps.push({ minute, after });
    else after = name ?? after;
    return send();
  }));
  const now = performance.now;
  const start = Math.ceil(performance.now());
  performance.now = () => start + minute * 60_000;
  try {
    while (++minute <= 25) {
      await use(on, `key:${minute}`);
      await settle();
    }
  } finally {
    performance.now = now;
  }
  return sweeps;
}

const WITHOUT_RELEASE = {
  acquire: (on: LockTarget, key: string) => acquireLock(on, key, HOUR),
  acquire_all: (on: LockTarget, key: string) =>
    acquireLock(on, [key, `${key}:too`], HOUR),
  write: (on: LockTarget, key: string) => fencedSet(on, key, "x", 1),
};

for (const [name, use] of Object.entries(WITHOUT_RELEASE)) {
  test(`a process that calls ${name} and never releases sweeps every ten minutes`, async () => {
    await using db = await open(`only_${name}`);
    await addResults(db, "old", 3, "expired");
    const sweeps = await sweepsOf(db, use);
    assertEquals(sweeps.map(({ minute }) => minute), [10, 20]);
    const expired = "SELECT FROM dreamer_lock.locks WHERE id LIKE 'old%'";
    await until(
      "the expired rows are gone",
      async () => (await db.query(expired)).length === 0,
    );
  });
}

test("refused attempts start no sweep", async () => {
  await using db = await open("refused");
  await acquireLock(postgres(db.client), "taken", HOUR);
  assertEquals(await sweepsOf(db, (on) => acquireLock(on, "taken", HOUR)), []);
});

test("a process that releases its locks starts no sweep beside a new holder", async () => {
  await using db = await open("releasing");
  const sweeps = await sweepsOf(
    db,
    (on, key) => withLock(on, key, settle, HOUR),
  );
  assertEquals([...new Set(sweeps.map(({ after }) => after))], ["release"]);
});

test("timers keep firing while a process sweeps on PGlite", async () => {
  await using db = await pglite.open("");
  await db.query(SETUP);
  await addResults(db, "a", 4_500, "expired");
  await releaseAfterAMinute(db.client);
  const counts = new Set<number>();
  await until(
    "only its own row is left",
    async () => counts.add(await countRows(db)).has(1),
  );
  assert(counts.size > 2, `the polls saw only ${[...counts]} rows`);
}, { timeoutMs: 120_000 });

test("sweeps that race locks, renewals, results and tokens never remove a live one", async () => {
  await using db = await open("race");
  await using sweeper = await pgKind.open(urlOf("app", "race"));
  const on = postgres(db.client);
  const uses: Record<string, (key: string) => Promise<() => Promise<boolean>>> =
    {
      async lock(key) {
        const lock = await acquireLock(on, key, { ttl: 600 });
        return () => lock.release();
      },
      async renewal(key) {
        const lock = await acquireLock(on, key, { ttl: 300 });
        await lock.extend(600);
        return () => lock.release();
      },
      async result(key) {
        await once(on, key, () => true, { keep: 600 });
        return () => once(on, key, () => false, { keep: 0 });
      },
      async token(key) {
        await using lock = await acquireLock(on, key, {
          ttl: 600,
          fencing: true,
        });
        const { fencingToken } = lock;
        return async () =>
          (await on.inspect!(key)).fencingToken === fencingToken;
      },
      async value(key) {
        await fencedSet(on, key, "new", 2);
        return async () => !await fencedSet(on, key, "old", 1);
      },
    };

  let isRacing = true;
  const sweeping = Promise.all([0, 200].map(async (forMs) => {
    while (isRacing) await sweep(sweeper, `{"idleMs": 0, "forMs": ${forMs}}`);
  }));
  const checks = new Map<string, () => Promise<boolean>>();
  await Promise.all(
    Object.entries(uses).map(async ([name, use]) => {
      for (let round = 0; round < 40; round++) {
        // Each key starts with a row that the sweeps want to remove, behind some others.
        await addResults(db, `${name}:${round}:`, 9, "expired");
        const key = `${name}:${round}:9`;
        checks.set(key, await use(key));
      }
    }),
  ).finally(() => isRacing = false);
  await sweeping;

  // The first of these may only finish a sweep that has passed the latest rows.
  await sweepAll(db, '{"idleMs": 0}');
  await sweepAll(db, '{"idleMs": 0}');
  assertEquals(await countRows(db), checks.size);
  for (const [key, isAlive] of checks) assert(await isAlive(), key);
});

/**
 * Sweeps three expired locks on a clock that only the test moves. The first takes `searchMs` to
 * find, and each takes `removeMs` to remove. Returns the minutes until the next sweep.
 */
async function pauseAfter(name: string, searchMs: number, removeMs: number) {
  await using db = await open(name);
  await db.query(`
    CREATE SEQUENCE clock; SELECT setval('clock', 1000000);
    CREATE FUNCTION pass(ms int) RETURNS bigint LANGUAGE sql
      AS $$ SELECT setval('public.clock', last_value + ms) FROM public.clock $$;
    CREATE OR REPLACE FUNCTION dreamer_lock.ms() RETURNS float8 LANGUAGE sql
      AS $$ SELECT last_value::float8 FROM public.clock $$;
    CREATE OR REPLACE FUNCTION dreamer_lock.live(h jsonb, t float8) RETURNS jsonb LANGUAGE sql
      AS $$ SELECT '{}'::jsonb FROM public.pass(CASE WHEN h ? 'slow' THEN ${searchMs} ELSE 0 END) $$;
    CREATE OR REPLACE FUNCTION dreamer_lock.present(i text, h jsonb, t float8) RETURNS jsonb LANGUAGE sql
      AS $$ SELECT '{}'::jsonb FROM public.pass(${removeMs}) $$;
    INSERT INTO dreamer_lock.locks (id, gen, key, holders)
      VALUES ('a', 1, 'a', '{"slow": 1}'), ('b', 1, 'b', '{}'), ('c', 1, 'c', '{}')`);
  await sweepAll(db);
  assertEquals(await db.query("SELECT FROM dreamer_lock.locks"), []);
  let minutes = 0;
  for (; await sweep(db) === "null"; minutes++) {
    await db.query("SELECT pass(60000)");
  }
  return minutes;
}

test("a quick sweep is repeated after a minute", async () => {
  assertEquals(await pauseAfter("quick", 100, 0), 1);
});

test("a sweep that searched for 3 seconds is repeated only after 15 minutes", async () => {
  assertEquals(await pauseAfter("searching", 3_000, 0), 15);
});

test("a sweep that had much to remove is repeated after a minute, so that no backlog grows", async () => {
  assertEquals(await pauseAfter("removing", 3_000, 1_000), 1);
});

test("a sweep during which the server stood still is repeated after an hour", async () => {
  assertEquals(await pauseAfter("stalled", 60_000, 0), 60);
});
