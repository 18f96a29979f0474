/** The main calls read only a few pages of an old database, whatever its statistics say. */
import { assert, assertEquals } from "@std/assert";
import pg from "pg";

import { SETUP } from "@dreamer/utils/lock/postgres";
import { claimOf } from "../../../support/redis/direct.ts";
import { test } from "../../../support/test.ts";
import { useDatabases } from "./databases.ts";

const { newDatabase, urlOf } = useDatabases();

/** With this many rows, a scan of any table or index reads more than `MAX_BUFFERS`. */
const MANY = 10_000;
const MAX_BUFFERS = 80;

/** The SQL that adds `count` rows to each table. The expression `key` may use the row's number `i`. */
function addRows(count: number, key: string): string {
  const rows = `(SELECT i, ${key} AS id, md5(random()::text) AS owner
    FROM generate_series(1, ${count}) i) numbered`;
  return `
    INSERT INTO dreamer_lock.locks (id, gen, key) SELECT id, i, id FROM ${rows};
    INSERT INTO dreamer_lock.queue SELECT id, owner, i, 1, false, 0, 0 FROM ${rows};
    INSERT INTO dreamer_lock.withdrawn SELECT owner, id, 0, 0 FROM ${rows};`;
}

const TABLES = ["locks", "queue", "withdrawn"]
  .map((name) => `dreamer_lock.${name}`);
const HOT_KEY = "lock:a-key-that-many-processes-have-waited-for";
const OTHER_KEYS = "'lock:another-key:' || md5(random()::text)";

/** What the tables contain when they are analyzed. */
const ANALYZED = {
  empty: "",
  tiny: addRows(1, OTHER_KEYS),
  small: addRows(200, OTHER_KEYS),
  large: addRows(MANY, OTHER_KEYS),
  skewed: addRows(200, "'lock:the-only-key'::text"),
};

/** Leaves the dead rows of a key that was busy for a long time. */
const ADD_DEAD_ROWS = `${addRows(MANY, `'${HOT_KEY}'::text`)}
  DELETE FROM dreamer_lock.locks WHERE id = '${HOT_KEY}' AND used = 0;
  DELETE FROM dreamer_lock.queue WHERE id = '${HOT_KEY}';
  DELETE FROM dreamer_lock.withdrawn WHERE id = '${HOT_KEY}'`;

/** Counts the buffers that the session has read from our tables and indexes, and not yet reported. */
const BUFFERS = `SELECT sum(pg_stat_get_xact_blocks_fetched(oid))::int AS count
  FROM pg_class WHERE relnamespace = 'dreamer_lock'::regnamespace`;

async function connect(database: string, options = "") {
  const client = new pg.Client(urlOf("lock", database, options));
  await client.connect();
  return Object.assign(client, { [Symbol.asyncDispose]: () => client.end() });
}

/** The inbox of a process that counts as alive, because the server can't see whether it listens. */
const INBOX = "0123456789abcdef*";
const requestOf = (key: string) => (
  { ...claimOf(key, 0, INBOX), fencing: false, seq: 1 }
);

/** Makes each of the main calls, and returns how many buffers it has read. */
async function measureCalls(client: pg.Client): Promise<Map<string, number>> {
  const buffers = new Map<string, number>();
  const readSoFar = async () => (await client.query(BUFFERS)).rows[0].count;
  async function call(title: string, name: string, argument: object) {
    await client.query("BEGIN");
    const before = await readSoFar();
    const { rows: [{ reply }] } = await client.query(
      `SELECT dreamer_lock.${name}($1)::jsonb AS reply`,
      [JSON.stringify(argument)],
    );
    buffers.set(title, await readSoFar() - before);
    await client.query("COMMIT");
    return reply;
  }
  async function join() {
    const request = requestOf(HOT_KEY);
    const replies = await call("joining a queue", "enqueue", [request]);
    return { ...request, ticket: replies[1].ticket };
  }

  const newcomer = requestOf(crypto.randomUUID());
  assert((await call("a new key", "acquire", newcomer)).granted);
  const holder = requestOf(HOT_KEY);
  assert((await call("a free lock", "acquire", holder)).granted);
  await call("a renewal", "extend", { claims: [holder], atLeast: true });

  const [first, second] = [await join(), await join()];
  await call("a poll", "enqueue", [first]);
  const polled = await call("a poll for two", "enqueue", [first, second]);
  assertEquals(polled[2].position, 2);
  await call("a withdrawal", "withdraw", second);
  await call("a hand-off", "release", { ...holder, inbox: INBOX });

  const result = { id: "1", record: "1 0 7", keepMs: 600_000, spareMs: 0 };
  await call("storing a result", "keep_result", { ...first, ...result });
  assertEquals((await call("a release", "release", first)).verdict, "done");
  const replay = await call("a replay", "read_result", { key: HOT_KEY });
  assertEquals(replay.record, result.record);
  return buffers;
}

for (const [size, fill] of Object.entries(ANALYZED)) {
  test(`calls stay cheap after ANALYZE has seen ${size} tables, even during a backup`, async () => {
    const database = await newDatabase(size);
    await using admin = await connect(database);
    await admin.query(SETUP + fill);
    for (const table of TABLES) {
      await admin.query(`ALTER TABLE ${table} SET (autovacuum_enabled = off)`);
      await admin.query(`VACUUM ANALYZE ${table}`);
    }

    // One session keeps its first plans while the tables grow, and the other plans every call.
    const mode = "-c plan_cache_mode=";
    await using generic = await connect(database, `${mode}force_generic_plan`);
    await using custom = await connect(database, `${mode}force_custom_plan`);
    const expensive: string[] = [];
    async function measure(when: string) {
      for (const [plans, client] of Object.entries({ generic, custom })) {
        for (const [call, count] of await measureCalls(client)) {
          assert(count > 0, "the server counts no buffers");
          if (count <= MAX_BUFFERS) continue;
          expensive.push(`${call} ${when}, ${plans} plans: ${count} buffers`);
        }
      }
    }

    await measure("at first");
    await admin.query(addRows(MANY, OTHER_KEYS));
    await measure("among many keys");
    await using backup = await connect(database);
    await backup.query("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1");
    await admin.query(ADD_DEAD_ROWS);
    await measure("during a backup");
    assertEquals(expensive, []);
  });
}
