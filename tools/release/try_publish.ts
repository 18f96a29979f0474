/** Rehearses a release of all three packages in a clone of the working copy, and publishes nothing. */
import { assertRejects } from "@std/assert";
import { readFileSync, writeFileSync } from "node:fs";
import { delimiter, dirname, join } from "node:path";
import process from "node:process";

import { ROOT } from "../support/programs.mjs";
import { membersOf } from "../support/members.mjs";
import { cloneWorkingCopy, run } from "./projects.ts";
import { ORIGINAL_NAME } from "./scope.mjs";

/** A version that npm doesn't have, because the release skips what is already there. */
const VERSION = "999.0.0";

const { clone } = await cloneWorkingCopy();
await run(clone, "node", ["tools/release/version.mjs", VERSION]);
await run(clone, "git", ["add", "--update"]);

for (const folder of [".", ...membersOf(ROOT)]) {
  await assertRejects(
    () => run(join(clone, folder), "npm", ["publish", "--dry-run"]),
    Error,
    "Publish with tools/release/publish.mjs",
  );
}

// npm checks the pages again, so this passes only if the tool has prepared them.
await run(clone, "node", ["tools/release/publish.mjs", "--dry-run"], {
  GITHUB_REPOSITORY: "owner/name",
  GITHUB_REF_TYPE: "tag",
  GITHUB_REF_NAME: `v${VERSION}`,
  // This saves the clone from installing its own Deno.
  PATH: dirname(Deno.execPath()) + delimiter + process.env.PATH,
});
await run(clone, "git", ["diff", "--exit-code"]);

// These releases aren't dry runs. But they lack the repository's name, so none can publish anything.
const manifest = join(clone, "package.json");
const fields = JSON.parse(readFileSync(manifest, "utf8"));
const refusals = [
  [ORIGINAL_NAME, [], "scope.mjs, or pass --replace-original"],
  [ORIGINAL_NAME, ["--npm-only"], "scope.mjs, or pass --replace-original"],
  [ORIGINAL_NAME, ["--replace-original"], "needs the name of the repository"],
  ["@elsewhere/utils", [], "needs the name of the repository"],
] as const;
for (const [name, flags, message] of refusals) {
  writeFileSync(manifest, JSON.stringify({ ...fields, name }, null, 2));
  const args = ["tools/release/publish.mjs", ...flags];
  const release = () => run(clone, "node", args, { GITHUB_REPOSITORY: "" });
  await assertRejects(release, Error, message);
}
