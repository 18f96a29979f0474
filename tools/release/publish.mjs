/**
 * Publishes all packages to JSR and npm, starting with the library because the others depend on it.
 * It skips what is already published, so a release that failed half-way can be run again.
 *
 *     node tools/release/publish.mjs --dry-run   # shows what would be published
 *     node tools/release/publish.mjs             # in CI, from the tag v0.2.0: see release.yml
 *
 * The repository's URL is added here instead of in the manifests, so that a fork gets its own URL
 * automatically. npm links to that URL, and uses it to verify the provenance.
 */
import { spawnSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { parseArgs } from "node:util";

import { installDeno, ROOT } from "../install.mjs";
import { membersOf } from "../members.mjs";
import { versions } from "./version.mjs";

const { "dry-run": isDryRun } = parseArgs({
  options: { "dry-run": { type: "boolean", default: false } },
}).values;
const {
  GITHUB_SERVER_URL: host = "https://github.com",
  GITHUB_REPOSITORY: repository,
  GITHUB_REF_TYPE: refType,
  GITHUB_REF_NAME: tag,
} = process.env;
const [{ version }] = versions();

try {
  // CI does a dry run before the tests, so that a wrong tag is noticed immediately.
  if (!isDryRun || refType === "tag") checkEnvironment();
  const deno = await installDeno();
  for (const folder of [".", ...membersOf(ROOT)]) {
    publishToJSR(deno, folder);
    publishToNpm(folder);
  }
} catch (error) {
  console.error(`The release failed: ${error.message}`);
  process.exitCode = 1;
}

function checkEnvironment() {
  if (!repository) {
    throw new Error(
      "npm needs the name of the repository. Outside CI, set " +
        "GITHUB_REPOSITORY=owner/name",
    );
  }
  if (tag !== `v${version}`) {
    throw new Error(
      `GITHUB_REF_NAME must be v${version} to match the version of the ` +
        `packages, got ${tag}`,
    );
  }
}

function publishToJSR(deno, folder) {
  const config = join(folder, "deno.json");
  const flags = isDryRun ? ["--dry-run", "--allow-dirty"] : [];
  run(deno, ["publish", "--config", config, ...flags]);
}

function publishToNpm(folder) {
  const path = join(ROOT, folder, "package.json");
  const before = readFileSync(path, "utf8");
  const manifest = JSON.parse(before);
  const name = `${manifest.name}@${version}`;
  if (isOnNpm(name)) {
    console.log(`${name} is already on npm`);
    return;
  }
  if (repository) {
    const url = `${host}/${repository}`;
    manifest.repository = { type: "git", url: `git+${url}.git` };
    if (folder !== ".") manifest.repository.directory = folder;
    manifest.bugs = { url: `${url}/issues` };
  }
  const flags = [
    ...isDryRun ? ["--dry-run"] : [],
    // Without this tag, `npm install` would choose a release candidate.
    ...version.includes("-") ? ["--tag", "next"] : [],
  ];
  writeFileSync(path, JSON.stringify(manifest, null, 2) + "\n");
  try {
    run("npm", ["publish", ...flags], join(ROOT, folder));
  } finally {
    writeFileSync(path, before);
  }
}

function isOnNpm(name) {
  return spawnSync("npm", ["view", name, "version"]).stdout?.length > 0;
}

function run(program, args, cwd = ROOT) {
  const { status } = spawnSync(program, args, { cwd, stdio: "inherit" });
  if (status === 0) return;
  const line = [program, ...args].join(" ");
  throw new Error(
    `${line} exited with code ${status} in ${cwd}. Fix the cause and run ` +
      "the release again; it skips the packages that are already published",
  );
}
