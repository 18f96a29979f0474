/** Runs the quick tier's tests for a plain `bun test`, which `bunfig.toml` sends to this folder. */
import { existsSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";

import { ROOT } from "../../support/programs.mjs";
import { filesIn } from "../files.mjs";
import { FOLDERS } from "../tiers.mjs";

if (!existsSync(join(ROOT, "tests", "node_modules"))) {
  console.error(
    "The packages of the tests are not installed. Run:\n\n" +
      "  bun install --cwd tests --no-save && bun test\n",
  );
  process.exit(1);
}
await import("../servers.mjs");

const files = Object.keys(FOLDERS)
  .filter((folder) => FOLDERS[folder].tier === "quick")
  .flatMap(filesIn)
  .filter((file) => file.endsWith("_test.ts"));
process.env.TEST_FILES = JSON.stringify(files);
await import("../../../tests/support/batch.ts");
