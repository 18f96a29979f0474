/**
 * Publishes all packages, to JSR and npm: the library first, as the others need it. What is
 * published already is passed over, so a release that failed half-way can be run again.
 *
 *     node tools/release/publish.mjs --dry-run   # says what would go out
 *     node tools/release/publish.mjs             # in CI, from the tag v0.2.0: see release.yml
 *
 * The address of the repository is not in the manifests, so that a fork says where it comes
 * from by itself. npm links to it, and checks the provenance by it.
 */
import { spawnSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { parseArgs } from "node:util";

import { installDeno, ROOT } from "../install.mjs";
import { membersOf } from "../members.mjs";
import { versions } from "./version.mjs";

const { "dry-run": isTrial } = parseArgs({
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
  // CI tries it before the suite, so that a wrong tag is noticed at once.
  if (!isTrial || refType === "tag") check();
  const deno = await installDeno();
  for (const folder of [".", ...membersOf(ROOT)]) {
    publishToJSR(deno, folder);
    publishToNpm(folder);
  }
} catch (error) {
  console.error(`Not released: ${error.message}`);
  process.exitCode = 1;
}

function check() {
  if (!repository) {
    throw new Error(
      "npm has to know the repository. CI names it; elsewhere, set " +
        "GITHUB_REPOSITORY=owner/name",
    );
  }
  if (tag !== `v${version}`) {
    throw new Error(
      `GITHUB_REF_NAME must be the tag v${version}, the version of the ` +
        `packages, got ${tag}`,
    );
  }
}

function publishToJSR(deno, folder) {
  const config = join(folder, "deno.json");
  const how = isTrial ? ["--dry-run", "--allow-dirty"] : [];
  run(deno, ["publish", "--config", config, ...how]);
}

function publishToNpm(folder) {
  const path = join(ROOT, folder, "package.json");
  const before = readFileSync(path, "utf8");
  const manifest = JSON.parse(before);
  const name = `${manifest.name}@${version}`;
  if (isOnNpm(name)) {
    console.log(`${name} is on npm already`);
    return;
  }
  if (repository) {
    const url = `${host}/${repository}`;
    manifest.repository = { type: "git", url: `git+${url}.git` };
    if (folder !== ".") manifest.repository.directory = folder;
    manifest.bugs = { url: `${url}/issues` };
  }
  const how = [
    ...isTrial ? ["--dry-run"] : [],
    // Or `npm install` would choose a release candidate.
    ...version.includes("-") ? ["--tag", "next"] : [],
  ];
  writeFileSync(path, JSON.stringify(manifest, null, 2) + "\n");
  try {
    run("npm", ["publish", ...how], join(ROOT, folder));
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
  throw new Error(
    `${program} ${
      args.join(" ")
    } gave ${status} in ${cwd}. Run it again when ` +
      "that is mended: what is published is passed over",
  );
}
