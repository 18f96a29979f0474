/** Runs the commands of docs/supabase.md through Supabase's own CLI, on a server of our own. */
import { assertEquals } from "@std/assert";
import { mkdirSync, writeFileSync } from "node:fs";
import { delimiter, join } from "node:path";
import process from "node:process";

import { withLock } from "@dreamer/utils/lock";
import { supabaseLocks } from "@dreamer/utils/lock/supabase";
import { ROOT } from "../../../tools/support/programs.mjs";
import {
  createProject,
  packWorkingCopy,
  run,
} from "../../../tools/release/projects.ts";
import { readPage } from "../../project/examples/page_code.ts";
import { useProject } from "../../support/supabase/project.ts";
import { test } from "../../support/test.ts";
import { until } from "../../support/time/until.ts";

const CLI = join(ROOT, "tools/supabase/node_modules/.bin/supabase");

/** The CLI would push to a linked project, so this wrapper names our server instead. */
const WRAPPER = `#!/bin/sh
[ "$1" = db ] && set -- "$@" --db-url "$TEST_DATABASE_URL" --yes
exec "${CLI}" "$@"
`;

const { project, connect } = useProject();

test("the manual's commands install the locks, and can run again", async () => {
  await project.owner.query(
    "DROP SCHEMA dreamer_lock CASCADE; DROP FUNCTION dreamer_lock_call",
  );
  const { tarball } = await packWorkingCopy();
  const folder = await createProject("supabase", "npm", tarball);
  mkdirSync(join(folder, "bin"));
  writeFileSync(join(folder, "bin", "supabase"), WRAPPER, { mode: 0o755 });
  const shell = (commands: string) =>
    run(folder, "bash", ["-c", commands], {
      PATH: join(folder, "bin") + delimiter + process.env.PATH,
      TEST_DATABASE_URL: `${project.url}?sslmode=disable`,
      SUPABASE_HOME: join(folder, "home"),
      SUPABASE_NO_UPDATE_NOTIFIER: "1",
      SUPABASE_TELEMETRY_DISABLED: "1",
      DO_NOT_TRACK: "1",
    });
  const [, commands] = /```bash\n(.*?)```/s.exec(readPage("supabase.md"))!;

  await shell("supabase init");
  await shell(commands);
  // The CLI names a migration after the current second.
  const nextSecond = Math.ceil(Date.now() / 1_000) * 1_000;
  await until("a new second has begun", () => Date.now() > nextSecond);
  await shell(commands);

  const applied = "SELECT name FROM supabase_migrations.schema_migrations";
  assertEquals(await project.owner.query(applied), [
    { name: "locks" },
    { name: "locks" },
  ]);
  await project.api.reload();
  assertEquals(await withLock(supabaseLocks(connect()), "k", () => 7), 7);
}, { timeoutMs: 300_000 });
