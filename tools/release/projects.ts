/** Creates projects that have installed the library, outside the checkout, and runs programs in them. */
import {
  cpSync,
  mkdirSync,
  mkdtempSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { tmpdir } from "node:os";
import { join, posix } from "node:path";
import process from "node:process";
import { pathToFileURL } from "node:url";

import { capture, ROOT } from "../support/programs.mjs";
import { doorsOf } from "../support/members.mjs";

/** The folder that contains the projects. It is removed when the process exits. */
export const temporary: string = mkdtempSync(join(tmpdir(), "lock-install-"));
process.on("exit", () => rmSync(temporary, { recursive: true, force: true }));

/** The packages that the programs in `tools/release/install` import beside the library. */
export const USED_PACKAGES = ["ioredis@6", "pg@8", "@opentelemetry/api@1"];

/** The source file of each entry point, by the name that users import. */
export const ENTRY_POINTS: Record<string, string> = Object.fromEntries(
  doorsOf(ROOT, ".").map((
    { name, path },
  ) => [posix.join("@dreamer/utils", name), join(ROOT, path)]),
);

/**
 * Returns the working copy, with its uncommitted changes, as a git URL and as a clone. Packing and
 * publishing change files for a moment, so they must not happen where other tests run.
 */
export async function cloneWorkingCopy(): Promise<
  { git: string; clone: string }
> {
  const git = await commit();
  const clone = join(temporary, "clone");
  await run(temporary, "git", ["clone", git.replace("git+", ""), clone]);
  return { git, clone };
}

/** Returns the working copy, with its uncommitted changes, as a git URL and as an npm tarball. */
export async function packWorkingCopy(): Promise<
  { git: string; tarball: string }
> {
  const { git, clone } = await cloneWorkingCopy();
  const tarball = await pack(clone);
  await run(clone, "git", ["diff", "--exit-code"]);
  return { git, tarball };
}

/** Creates a project in which `installer` has added the clients and `packages`. Returns its folder. */
export async function createProject(
  name: string,
  installer: string,
  ...packages: string[]
): Promise<string> {
  const folder = join(temporary, name);
  mkdirSync(folder);
  writeFileSync(join(folder, "package.json"), `{ "type": "module" }`);
  await run(folder, installer, ["add", ...USED_PACKAGES, ...packages]);
  return folder;
}

/** Copies programs from `tools/release/install` into `folder`. */
export function copyPrograms(folder: string, ...files: string[]): void {
  for (const file of files) {
    cpSync(join(ROOT, "tools", "release", "install", file), join(folder, file));
  }
}

/**
 * Runs the first programs of the README and of docs/testing.md, one that waits for a lock, and one
 * that uses every entry point.
 */
export async function runLocks(
  folder: string,
  [runtime, ...args]: string[],
  urls: { REDIS_URL: string; DATABASE_URL: string },
): Promise<void> {
  copyFirstExample("README.md", join(folder, "app.mts"));
  copyFirstExample("docs/testing.md", join(folder, "testing.mts"));
  copyPrograms(folder, "job.mjs", "entry_points.mjs");
  const text = readFileSync(join(folder, "entry_points.mjs"), "utf8");
  for (const name of Object.keys(ENTRY_POINTS)) {
    if (text.includes(`from "${name}"`)) continue;
    throw new Error(`Use ${name} in tools/release/install/entry_points.mjs`);
  }
  for (
    const program of ["app.mts", "testing.mts", "job.mjs", "entry_points.mjs"]
  ) {
    await run(folder, runtime, [...args, program], urls);
  }
}

function copyFirstExample(page: string, path: string): void {
  const text = readFileSync(join(ROOT, page), "utf8");
  writeFileSync(path, text.match(/```ts\n(.*?)```/s)![1]);
}

/** Packs the package at `path` as npm would publish it, and returns the tarball's path. */
export async function pack(path: string): Promise<string> {
  await run(temporary, "npm", ["pack", path]);
  const { name, version } = JSON.parse(
    readFileSync(join(path, "package.json"), "utf8"),
  );
  const file = `${name.slice(1).replace("/", "-")}-${version}.tgz`;
  return join(temporary, file);
}

/** Commits the working copy to a temporary repository, and returns its URL. */
async function commit(): Promise<string> {
  const repository = join(temporary, "utils.git");
  await run(ROOT, "git", ["init", "--quiet", "--bare", repository]);
  const git = ["--git-dir", repository, "--work-tree", ROOT];
  const author = ["-c", "user.name=test", "-c", "user.email=test@localhost"];
  await run(ROOT, "git", [...git, "add", "--all"]);
  await run(ROOT, "git", [
    ...git,
    ...author,
    "commit",
    "--quiet",
    "-m",
    "Test",
  ]);
  return `git+${pathToFileURL(repository)}`;
}

/** Runs a command in a folder. If it fails, the error contains its output. */
export async function run(
  cwd: string,
  command: string,
  args: string[],
  extraEnv: Record<string, string> = {},
): Promise<void> {
  const env = { ...process.env, ...extraEnv };
  const { code, output } = await capture(command, args, { cwd, env });
  if (code === 0) return;
  const line = [command, ...args].join(" ");
  throw new Error(`${line} exited with code ${code}:\n${output}`);
}
