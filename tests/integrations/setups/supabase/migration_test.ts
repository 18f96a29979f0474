/** What the migration sets up, and what `checkSetup()` can see of it. */
import { assertEquals, assertMatch, assertThrows } from "@std/assert";

import { acquireLock, once } from "@dreamer/utils/lock";
import { checkSetup } from "@dreamer/utils/lock/check";
import { SETUP } from "@dreamer/utils/lock/postgres";
import { migration, supabaseLocks } from "@dreamer/utils/lock/supabase";
import { setupOf } from "../../../support/postgres/revisions.ts";
import { useProject } from "../../../support/supabase/project.ts";
import { test } from "../../../support/test.ts";

const { project, connect } = useProject();
const locks = () => supabaseLocks(connect());

/** Returns the findings that aren't `ok`. */
async function problems(): Promise<string[]> {
  const { findings } = await checkSetup(locks());
  return findings.filter(({ level }) => level !== "ok")
    .map(({ code, level }) => `${code}: ${level}`);
}

test("running it again keeps locks and results", async () => {
  const lock = await acquireLock(locks(), "kept", { ttl: 600 });
  await once(locks(), "result", () => "first", { keep: 600 });
  await project.owner.query(migration());
  await project.owner.query(migration());
  assertEquals(
    await once(locks(), "result", () => "second", { keep: 0 }),
    "first",
  );
  assertEquals(await lock.release(), true);
});

test("it refuses the name of a schema that would need quoting", () => {
  assertThrows(() => migration('x"; --'), RangeError);
});

test("it gives each function a search_path, as the Security Advisor demands, and an upgrade keeps it", async () => {
  await project.owner.query(SETUP);
  const reported = await project.root.query(`SELECT proname FROM pg_proc
    WHERE (pronamespace = 'dreamer_lock'::regnamespace OR proname = 'dreamer_lock_call')
      AND coalesce(proconfig::text, '') NOT LIKE '%search_path=%'`);
  assertEquals(reported, []);
});

test("it enables pg_cron if it is missing, and schedules a job that ends the warning of an overdue sweep", async () => {
  // This server lacks pg_cron, and a sequence counts even an attempt that fails.
  await project.root.query(`CREATE SEQUENCE attempts;
    CREATE FUNCTION count_attempt() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
      AS $$ BEGIN PERFORM nextval('public.attempts'); END $$;
    CREATE EVENT TRIGGER counted ON ddl_command_start WHEN TAG IN ('CREATE EXTENSION')
      EXECUTE FUNCTION count_attempt()`);
  await project.owner.query(migration());
  await project.owner.query(`CREATE SCHEMA cron;
    CREATE TABLE cron.job (command text);
    CREATE FUNCTION cron.schedule(text, text, text) RETURNS void LANGUAGE sql
      AS 'INSERT INTO cron.job VALUES ($3)'`);
  await project.owner.query(migration());
  const next = await project.root.query("SELECT nextval('attempts')::int AS n");
  assertEquals(next, [{ n: 2 }]);
  const [{ command }] = await project.owner.query("TABLE cron.job");
  await project.owner.query("UPDATE dreamer_lock.swept SET at = 1");
  assertEquals(await problems(), [
    "postgres-sweep: warning",
    "failover: unknown",
  ]);
  await project.owner.query(String(command));
  assertEquals(await problems(), ["failover: unknown"]);
  await project.owner.query("DROP SCHEMA cron CASCADE");
});

test("checkSetup() reports an older revision, which the migration upgrades", async () => {
  const version = /CREATE OR REPLACE FUNCTION dreamer_lock\.version\(\)[^;]*;/;
  await project.owner.query(version.exec(setupOf(8))![0]);
  assertEquals(await problems(), ["failover: unknown"]);
  await project.owner.query(version.exec(setupOf(7))![0]);
  assertEquals((await problems())[0], "postgres-schema: warning");
  const { findings: [{ remedy }] } = await checkSetup(locks());
  assertMatch(remedy, /new migration.* can run its own SQL as the owner/);
  await project.owner.query(migration());
  assertEquals(await problems(), ["failover: unknown"]);
});
