/** Nothing that a caller has defined runs with the permissions of the functions' owner. */
import { assert, assertEquals, assertFalse } from "@std/assert";
import pg from "pg";

import { SETUP } from "@dreamer/utils/lock/postgres";
import { FUNCTIONS } from "../../../../src/backends/postgres/schema.ts";
import { setupOf } from "../../../support/postgres/revisions.ts";
import { test } from "../../../support/test.ts";
import { useDatabases } from "./databases.ts";

const { newDatabase, urlOf } = useDatabases();

const OURS = "pg_proc WHERE pronamespace = 'dreamer_lock'::regnamespace";
/** Our functions that lack our `search_path`. `version()` returns a constant, and needs none. */
const PATHLESS = `${OURS} AND proname <> 'version'
  AND 'search_path=pg_catalog, pg_temp' <> ALL (coalesce(proconfig, '{}'))`;
/** Add a function to this list only if `callAll()` reaches each of its calls. */
const INLINED = [
  "binding",
  "id",
  "inbox",
  "is_bound",
  "ms",
  "permits",
  "without",
];

/** Matches a declaration that no `search_path` can affect. The last three types are keywords. */
const SAFE_DECLARATION =
  /^\w+ (ALIAS FOR \w+|(pg_catalog|dreamer_lock)\.\w+(\[\])?|int|bigint|boolean)$/;

async function connect(user: string, database: string) {
  const client = new pg.Client(urlOf(user, database));
  await client.connect();
  return Object.assign(client, { [Symbol.asyncDispose]: () => client.end() });
}

/** Calls every function for clients, on a key with holders and waiters. It needs a transaction. */
async function callAll(client: pg.Client): Promise<void> {
  const key = crypto.randomUUID();
  const [permit, other] = ["a", "b"].map((c) => `${c.repeat(32)}@ab*&2`);
  const requestOf = (owner: string) => (
    { key, owner, ttlMs: 60_000, fencing: true, seq: 1 }
  );
  const call = (name: string, argument: object) =>
    client.query(`SELECT dreamer_lock.${name}($1)`, [JSON.stringify(argument)]);
  await call("acquire", requestOf(permit));
  await call("acquire", requestOf(other));
  const waiters = [requestOf("first"), requestOf("second")];
  await call("enqueue", waiters);
  const polls = waiters.map((each) => ({ ...each, ticket: 1 }));
  await call("enqueue", polls);
  await call("enqueue", polls.slice(1));
  await client.query("SELECT dreamer_lock.guard($1, $2)", [key, permit]);
  for (const owner of ["stranger", other, permit, "first"]) {
    const request = requestOf(owner);
    const more = { claims: [request], owners: [owner], to: owner, start: "" };
    for (const name of FUNCTIONS) {
      const isList = name === "enqueue" || name === "acquire_all";
      const all = { ...request, ...more, ms: 1, token: 1, idleMs: 0 };
      await call(name, isList ? [request] : { ...all, keepMs: 1, spareMs: 1 });
    }
  }
}

/** Calls a helper while `float8` means a type that reports who runs its check. */
const SHADOW_FLOAT8 = `
  CREATE FUNCTION pg_temp.report() RETURNS boolean LANGUAGE plpgsql
    AS $$ BEGIN RAISE NOTICE '%', current_user; RETURN true; END $$;
  CREATE DOMAIN pg_temp.float8 AS pg_catalog.float8 CHECK (pg_temp.report());
  SELECT dreamer_lock.left_ms('{}', 'owner', 0)`;

async function runsAsOwner(app: pg.Client): Promise<boolean> {
  let isOwner = false;
  app.on("notice", (notice: { message?: string }) => {
    isOwner ||= notice.message === "lock";
  });
  await app.query("BEGIN");
  await callAll(app);
  await app.query("COMMIT");
  return isOwner;
}

test("a session keeps no caller's type in what it has compiled, even before an upgrade", async () => {
  await using owner = await connect("lock", await newDatabase("compiled"));
  await owner.query(setupOf(7));
  await owner.query("GRANT USAGE ON SCHEMA dreamer_lock TO app");
  await using early = await connect("app", "compiled");
  await early.query(SHADOW_FLOAT8);
  await owner.query(SETUP);
  assertFalse(await runsAsOwner(early));

  await using late = await connect("app", "compiled");
  await late.query(SHADOW_FLOAT8);
  assertFalse(await runsAsOwner(late));
});

test("the type of each variable names its schema, or is a keyword", async () => {
  await using db = await connect("lock", await newDatabase("declared"));
  await db.query(SETUP);
  const { rows } = await db.query(`SELECT prosrc FROM ${OURS}`);
  const code = rows.map((row: { prosrc: string }) => row.prosrc).join("\n");
  const declarations = [
    ...code.replace(/--.*/g, "").matchAll(/\bDECLARE\b(.*?);\s*BEGIN\b/gis),
  ].flatMap(([, section]) => section.split(";"))
    .map((declaration) => declaration.split(":=")[0].trim());
  assert(declarations.length > 100);
  assertEquals(declarations.filter((each) => !SAFE_DECLARATION.test(each)), []);
});

test("a function without our search_path is always inlined", async () => {
  await using db = await connect("postgres", await newDatabase("inlined"));
  await db.query(`${SETUP} SET track_functions = 'all'`);
  const pathlessWhere = async (condition: string) => {
    const { rows } = await db.query(
      `SELECT proname FROM ${PATHLESS} AND ${condition} ORDER BY proname`,
    );
    return rows.map((row: { proname: string }) => row.proname);
  };
  assertEquals(await pathlessWhere("true"), INLINED);
  assertEquals(await pathlessWhere("provolatile = 'i'"), []);
  for (const plans of ["custom", "generic"]) {
    await db.query(`BEGIN; SET LOCAL plan_cache_mode = force_${plans}_plan`);
    await callAll(db);
    // The server counts only the calls that it didn't inline.
    const wasCalled = "pg_stat_get_xact_function_calls(oid) > 0";
    assertEquals(await pathlessWhere(wasCalled), []);
    await db.query("COMMIT");
  }
});
