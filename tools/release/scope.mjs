/**
 * Moves the three packages to another scope, in every file that git tracks.
 *
 *     node tools/release/scope.mjs @name
 *
 * It changes only the names of the packages. The schema `dreamer_lock` and the diagnostics channels
 * keep theirs, because stored data and other programs depend on them.
 */
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";

import { installDeno } from "../install.mjs";
import { ROOT } from "../support/programs.mjs";

/** The name of the module that this library replaces. It is in two parts, so that it is never moved. */
export const ORIGINAL_NAME = "@dreamer" + "/utils";

/** Matches a scope that both JSR and npm accept. */
const SCOPE = /^@(?=.{2,20}$)[a-z0-9]+(-[a-z0-9]+)*$/;

/** Matches the passages in which the name of a package has to stay. */
const KEPT = [
  // The first line of the SQL, whose hash is pinned for each revision.
  /-- Locks for @\S+/,
  // These are about the module that this library replaces.
  /\boriginal\S*\s+`@\S+`/,
  /`jsr:@\S+`\s+is\s+an\s+older\s+module/,
].map(({ source }) => source).join("|");

/** Returns `text` with our packages moved from one scope to another. */
export function withScope(text, from, to) {
  // In a regular expression, the slash follows a backslash.
  const scope = String.raw`${from}(?=\\?/(?:utils|lock-cli|lock-nest)\b)`;
  const pattern = new RegExp(`${KEPT}|${scope}`, "g");
  return text.replace(pattern, (found) => found === from ? to : found);
}

async function setScope(to) {
  const [from] = JSON.parse(read("package.json")).name.split("/");
  const deno = await installDeno();
  const files = run("git", "grep", "-lzIF", from).split("\0").filter(Boolean);
  for (const file of files) {
    writeFileSync(join(ROOT, file), withScope(read(file), from, to));
  }
  // A name of another length changes where lines wrap, and the widths of tables.
  run(deno, "fmt", "--quiet");
  console.log(`Moved the packages from ${from} to ${to}`);
}

function read(file) {
  return readFileSync(join(ROOT, file), "utf8");
}

function run(program, ...args) {
  return execFileSync(program, args, { cwd: ROOT, encoding: "utf8" });
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const [, , scope = ""] = process.argv;
  if (!SCOPE.test(scope)) {
    console.error(
      "The scope must look like @name, with 2 to 20 lowercase letters, digits " +
        `or single hyphens between them, got "${scope}"`,
    );
    process.exit(2);
  }
  await setScope(scope);
}
