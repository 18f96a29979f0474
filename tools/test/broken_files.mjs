/** Checks that a test file that throws while it loads fails its run, under every runtime. */
import process from "node:process";

import { filesIn } from "./files.mjs";
import { runBatches, runTests } from "./runtimes.mjs";
import { RUNTIMES } from "./tiers.mjs";

for (const file of filesIn("tests/support/broken")) {
  for (const runtime of RUNTIMES) {
    for (const run of [runTests, runBatches]) {
      const { failed, output } = await run(runtime, [file]);
      if (failed > 0 && output.includes("Broken while loading")) continue;
      console.log(`${run.name}() under ${runtime} missed ${file}:\n${output}`);
      process.exitCode = 1;
    }
  }
}
