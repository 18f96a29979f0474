/** The weekly upgrade of the clients leaves the versions that tests depend on. */
import { assert, assertEquals } from "@std/assert";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import process from "node:process";

import { capture } from "../../../tools/support/programs.mjs";
import { after, test } from "../../support/test.ts";

/** Stands in for npm and Deno. It prints its arguments, one on each line, and installs nothing. */
const INSTALLER = `#!/bin/sh
if [ "$1" = --version ]; then echo 99.0.0; else printf '%s\\n' "$@"; fi
`;

const folder = mkdtempSync(join(tmpdir(), "lock-newest-"));
after(() => rmSync(folder, { recursive: true }));

test("the weekly upgrade keeps postgres.js 3, and installs the newest version beside it", async () => {
  for (const name of ["npm", "deno"]) {
    writeFileSync(join(folder, name), INSTALLER, { mode: 0o755 });
  }
  const env = { ...process.env, PATH: folder + delimiter + process.env.PATH };
  const script = "tools/release/newest.mjs";
  const { code, output } = await capture("node", [script], { env });
  assertEquals(code, 0, output);
  const lines = output.split("\n");
  assert(lines.includes("postgres4@npm:postgres@latest"));
  assertEquals(lines.filter((line) => /^postgres(@|$)/.test(line)), []);
});
