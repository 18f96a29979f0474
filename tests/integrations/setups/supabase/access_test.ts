/** Only `service_role` can use the locks, and a client that can't is told what to do. */
import { assert, assertEquals, assertMatch, assertRejects } from "@std/assert";
import type { SupabaseClient } from "@supabase/supabase-js";

import {
  acquireLock,
  inspectLock,
  LockBackendError,
  withLock,
} from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { migration, supabaseLocks } from "@dreamer/utils/lock/supabase";
import { startDataApi } from "../../../support/supabase/data_api.ts";
import { useProject } from "../../../support/supabase/project.ts";
import { test } from "../../../support/test.ts";
import { until } from "../../../support/time/until.ts";

const { project, connect } = useProject();

/** Checks that a wait through `client` fails for good, and returns the message. */
async function refusalOf(client: SupabaseClient): Promise<string> {
  const error = await assertRejects(
    () => acquireLock(supabaseLocks(client), "refused", { waitMs: 60_000 }),
    LockBackendError,
  );
  assertEquals(error.isTransient, false);
  return error.message;
}

/** Starts an API with one connection, in which `service_role` has left its plans. */
async function startWarmApi() {
  const api = await startDataApi(project.url, 1);
  const on = supabaseLocks(connect("service-key", {}, api));
  await withLock(on, "warm", () => {}, { waitMs: 60_000 });
  return api;
}

test("the wrong key or a user's token is refused with the remedy", async () => {
  const asUser = { accessToken: () => Promise.resolve("user-token") };
  const clients = [
    connect("anon-key"),
    connect("service-key", asUser),
    connect("no-key"),
  ];
  for (const client of clients) {
    assertMatch(await refusalOf(client), /service_role key/);
  }
});

test("the migration lets no other role execute the function", async () => {
  const allowed = await project.root.query(`SELECT role
    FROM unnest('{anon, authenticated, authenticator, service_role}'::text[]) role
    WHERE has_function_privilege(role, 'dreamer_lock_call(text, text, text)', 'EXECUTE')`);
  assertEquals(allowed, [{ role: "service_role" }]);
});

// The restore of a dump has the effect of the first.
const BLANKET_GRANTS = {
  "all public functions": "",
  "all schemas and functions": `GRANT USAGE ON SCHEMA dreamer_lock TO PUBLIC;
    GRANT ALL ON ALL FUNCTIONS IN SCHEMA dreamer_lock TO anon, authenticated`,
};

for (const [name, more] of Object.entries(BLANKET_GRANTS)) {
  test(`a grant on ${name} doesn't let visitors in`, async () => {
    await project.root.query(
      `GRANT ALL ON ALL FUNCTIONS IN SCHEMA public TO anon, authenticated; ${more}`,
    );
    await using api = await startWarmApi();
    for (const key of ["anon-key", "user-token"]) {
      assertMatch(await refusalOf(connect(key, {}, api)), /service_role key/);
    }
    await project.owner.query(
      `REVOKE USAGE ON SCHEMA dreamer_lock FROM PUBLIC; ${migration()}`,
    );
  });
}

test("a role without USAGE is refused despite its session's plans, and is told to migrate", async () => {
  await using api = await startWarmApi();
  // A REVOKE would discard those plans, so take the privilege away with the role that has it.
  await project.root.query(`CREATE ROLE lockers; GRANT lockers TO service_role;
    GRANT USAGE ON SCHEMA dreamer_lock TO lockers;
    REVOKE USAGE ON SCHEMA dreamer_lock FROM service_role`);
  const client = connect("service-key", {}, api);
  await withLock(supabaseLocks(client), "warm", () => {}, { waitMs: 60_000 });
  await project.root.query("REVOKE lockers FROM service_role");
  assertMatch(await refusalOf(client), /migration\(\) .* again/);
  await project.owner.query(migration());
  assertEquals(await withLock(supabaseLocks(client), "warm", () => 7), 7);
});

test("the function runs nothing but its operations", async () => {
  for (const operation of ["sweep", "guard", "version(); SELECT 1; --"]) {
    const body = { operation, argument: "{}", nonce: "" };
    const { error } = await connect().rpc("dreamer_lock_call", body);
    assertEquals(error?.code, "42883");
  }
});

test("a missing migration is named, and another schema can have the function", async () => {
  await project.root.query(`CREATE SCHEMA api AUTHORIZATION lock;
    GRANT USAGE ON SCHEMA api TO service_role`);
  const client = (connect() as SupabaseClient).schema("api") as never;
  assertMatch(await refusalOf(client), /another schema .* migration\(\)/);
  const { isSafe, findings } = await checkSetup(supabaseLocks(client));
  assert(!isSafe);
  assertMatch(findings[0].message, /migration\(\)/);
  await project.owner.query(migration("api"));
  await until(
    "the API has found the function",
    async () => (await checkSetup(supabaseLocks(client))).isSafe,
  );
  assertEquals(await withLock(supabaseLocks(client), "api", () => 7), 7);
});

test("a schema that the API doesn't expose is named", async () => {
  const client = (connect() as SupabaseClient).schema("hidden") as never;
  assertMatch(await refusalOf(client), /add it to the exposed schemas/);
});

test("an error contains no API key", async () => {
  const on = supabaseLocks(connect("sb_secret_first\nsecond"));
  const error = await assertRejects(() => inspectLock(on, "k"), Error);
  const shown = `${error.stack} ${Object(error.cause).stack}`;
  assert(!/first|second/.test(shown), shown);
});

test("an error contains no owner, even if the response quotes the request", async () => {
  let body = "";
  const quoting: typeof fetch = (_, init) => {
    body = String(init?.body);
    return Promise.resolve(new Response(`Blocked: ${body}`, { status: 403 }));
  };
  const client = connect("service-key", { global: { fetch: quoting } });
  const error = await assertRejects(
    () => acquireLock(supabaseLocks(client), "k"),
    LockBackendError,
    "HTTP 403",
  );
  const [owner] = /[0-9a-f]{32}/.exec(body)!;
  const shown = `${error.stack} ${Object(error.cause).stack}`;
  assert(!shown.includes(owner), shown);
});
