/**
 * Shows the version that all packages share, or sets it in every file that contains it.
 *
 *     node tools/release/version.mjs
 *     node tools/release/version.mjs 2.1.0
 */
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";

const ROOT = fileURLToPath(new URL("../../", import.meta.url));

const IN_MANIFEST = /^ {2}"version": "(.*)"/m;

/** Each file that contains the version, with a pattern that captures it. */
const PLACES = [
  ...["", "cli/", "nest/"].flatMap((folder) =>
    ["package.json", "deno.json"].map((file) => [folder + file, IN_MANIFEST])
  ),
  ["deno/deno.json", IN_MANIFEST],
  ["package-lock.json", IN_MANIFEST],
  ["package-lock.json", /^ {6}"version": "(.*)"/m],
  ["cli/src/main.ts", /^export const VERSION = "(.*)"/m],
  // The version of the library that the NestJS package requires.
  ["nest/package.json", /"@dreamer\/utils": "\^(.*)"/],
];

/** Returns the current version in each of those files. */
export function versions() {
  return PLACES.map(([file, pattern]) => ({
    file,
    version: pattern.exec(read(file))?.[1],
  }));
}

/** Sets the version everywhere, and gives the changelog's "Unreleased" section its heading. */
function setVersion(version) {
  for (const [file, pattern] of PLACES) {
    const put = (all, before) => all.replace(before, version);
    write(file, read(file).replace(pattern, put));
  }
  const today = new Date().toISOString().slice(0, 10);
  const changes = read("CHANGELOG.md");
  const heading = `## ${version} (${today})`;
  write("CHANGELOG.md", changes.replace(/^## Unreleased$/m, heading));
}

function read(file) {
  return readFileSync(join(ROOT, file), "utf8");
}

function write(file, text) {
  writeFileSync(join(ROOT, file), text);
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const [, , version] = process.argv;
  if (version !== undefined && !/^\d+\.\d+\.\d+(-[\w.]+)?$/.test(version)) {
    console.error(
      `The version must look like 2.1.0 or 3.0.0-rc.1, got "${version}"`,
    );
    process.exit(2);
  }
  if (version !== undefined) setVersion(version);
  for (const { file, version } of versions()) console.log(version, file);
}
