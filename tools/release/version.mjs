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

import { PAGES } from "./pages.mjs";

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

/** The files that may contain a command that installs from JSR. */
export const WITH_COMMANDS = [...PAGES, "tools/release/pages.mjs"];

/** Captures such a command up to the name of our package, and matches any version after that. */
const JSR_COMMAND =
  /((?:deno (?:add|install|run) [^\n`]*?jsr:|jsr add )@[\w-]+\/(?:utils|lock-cli|lock-nest))(?:@[\w.-]+)?/g;

/**
 * Puts the major version into each command for JSR. Deno passes over a version that is less than a
 * day old, and would otherwise silently install the major version before it.
 */
export function withMajorVersion(text, version) {
  // No range matches a prerelease.
  const range = version.includes("-") ? version : version.split(".")[0];
  return text.replace(JSR_COMMAND, `$1@${range}`);
}

/** Returns the current version in each of `PLACES`. */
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
  for (const file of WITH_COMMANDS) {
    write(file, withMajorVersion(read(file), version));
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
