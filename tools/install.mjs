/**
 * Installs the tools and servers that the tests need, on a machine that has only Node and npm. Each
 * function does nothing if its tool is already installed, and most of them return the tool's path.
 */
import { spawn } from "node:child_process";
import { existsSync, statSync } from "node:fs";
import { delimiter, join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";

import { postgresFolder } from "./postgres_folder.mjs";

export const ROOT = fileURLToPath(new URL("../", import.meta.url));

const RUNTIMES = join(ROOT, "tools", "runtimes");
const isWindows = process.platform === "win32";

/** Installs the packages of the tests, examples and tools, and returns their node_modules. */
export async function installPackages() {
  const folder = join(ROOT, "tests");
  await install(folder, "the packages of the tests");
  return join(folder, "node_modules");
}

/** Installs the tools that build the npm packages, and returns the path of tsc. */
export async function installCompiler() {
  const script = join(ROOT, "node_modules", "typescript", "bin", "tsc");
  // Scripts are off, because one of them runs the build, which calls this function.
  if (!existsSync(script)) {
    await install(ROOT, "the build tools", ["--ignore-scripts"]);
  }
  return script;
}

/** Installs the runtime of Cloudflare Workers. */
export async function installWorkerd() {
  await install(join(ROOT, "tools", "workerd"), "Cloudflare's runtime");
}

/** Installs the ORMs that `guard()` is tested with. */
export async function installOrms() {
  await install(join(ROOT, "tests", "orms"), "the ORMs", ["--ignore-scripts"]);
}

/** Installs BullMQ, tRPC and the MCP SDK, for the recipes of `runIdempotent()`. */
export async function installConsumers() {
  const folder = join(ROOT, "tests", "consumers");
  await install(folder, "BullMQ, tRPC and the MCP SDK", ["--ignore-scripts"]);
}

/** Installs the few packages that the demo needs. */
export async function installDemoPackages() {
  await install(join(ROOT, "tools", "demo", "packages"), "the demo's packages");
}

/** Installs the libraries that the benchmark compares, and a bundler. */
export async function installBenchPackages() {
  const folder = join(ROOT, "tools", "bench");
  await install(folder, "the benchmark's packages");
  return join(folder, "node_modules");
}

/** Installs Deno 2.9 or later. In older versions, node:test lacks features that the tests use. */
export async function installDeno() {
  const found = await onPath("deno", [2, 9]);
  if (found) return found;
  await install(RUNTIMES, "Deno and Bun");
  return await denoIn(RUNTIMES);
}

/** Returns the Deno that npm has installed in `folder`. */
async function denoIn(folder) {
  const deno = join(folder, "node_modules", "deno");
  const program = join(deno, isWindows ? "deno.exe" : "deno");
  // As with Bun below, npm may have skipped the install script, which leaves only a launcher.
  if (!existsSync(program)) {
    await run(process.execPath, [join(deno, "install.cjs")]);
  }
  return await checkRuns(program);
}

/**
 * Fills Deno's cache of npm packages, because every process that finds it empty would repeat the
 * download. Unless Deno caches lazily, any file that imports a package fetches all of them.
 */
export async function installDenoPackages(files = ["examples/cache.ts"]) {
  await run(await installDeno(), ["cache", "--frozen", ...files]);
}

/** Installs Bun 1.4 or later. Under older versions, clients don't reconnect reliably. */
export async function installBun() {
  const found = await onPath("bun", [1, 4]);
  if (found) return found;
  await install(RUNTIMES, "Deno and Bun");
  return await bunIn(RUNTIMES);
}

/** Returns the Bun that npm has installed in `folder`. */
async function bunIn(folder) {
  const bun = join(folder, "node_modules", "bun");
  // The file has this name on every system.
  const program = join(bun, "bin", "bun.exe");
  // The package holds a stub until its postinstall has run, which npm skips
  // where scripts are switched off.
  if (!await version(program)) {
    await run(process.execPath, [join(bun, "install.js")]);
  }
  return await checkRuns(program);
}

/**
 * Installs the oldest Deno and Bun that we support. Their versions are exact and they have no
 * dependencies, so they need no lock file.
 */
export async function installOldestRuntimes() {
  const folder = join(RUNTIMES, "oldest");
  await run(isWindows ? "npm.cmd" : "npm", [
    ...["install", "--prefix", folder, "--include=optional"],
    ...["--no-package-lock", "--prefer-offline", "--no-audit", "--no-fund"],
  ]);
  return { deno: await denoIn(folder), bun: await bunIn(folder) };
}

/** Installs a Redis-compatible server. */
export async function installRedis() {
  const found = findRedis();
  if (found) return found;
  // redis-tools contains the server's binary, and doesn't start a service.
  if (which("apt-get")) await installByApt("redis-tools");
  else if (process.platform === "darwin" && which("brew")) {
    announce("redis", "brew");
    await run("brew", ["install", "redis"]);
  }
  const installed = findRedis();
  if (installed) return installed;
  throw new Error(
    "No Redis server was found. Add redis-server or valkey-server to PATH, " +
      "or run `apt-get install redis-tools` as root (Debian, Ubuntu) or " +
      "`brew install redis` (macOS)",
  );
}

/** Installs Chromium and its driver, for the tests of the status page. */
export async function installBrowser() {
  await install(join(ROOT, "tools", "browser"), "Puppeteer", [
    "--ignore-scripts",
  ]);
  const found = findBrowser();
  if (found) return found;
  if (which("apt-get")) await installByApt("chromium");
  else if (process.platform === "darwin" && which("brew")) {
    announce("chromium", "brew");
    await run("brew", ["install", "--cask", "chromium"]);
  }
  const installed = findBrowser();
  if (installed) return installed;
  throw new Error(
    "No browser was found. Add chromium or google-chrome to PATH",
  );
}

function findBrowser() {
  return ["chromium", "chromium-browser", "google-chrome"]
    .map(which).find(Boolean);
}

/** Installs a PostgreSQL server, and returns the folder of its programs. */
export async function installPostgres() {
  const found = postgresFolder();
  if (found) return found;
  if (which("apt-get")) {
    await installByApt("postgresql-common");
    // By default, the package creates a database and starts a service for it.
    const settings = "/etc/postgresql-common/createcluster.conf";
    const change = async (...args) =>
      await asRoot("pg_conftool", [settings, ...args]);
    await change("set", "create_main_cluster", "off");
    await installByApt("postgresql");
    await change("remove", "create_main_cluster");
  } else if (process.platform === "darwin" && which("brew")) {
    announce("postgresql", "brew");
    await run("brew", ["install", "postgresql@17"]);
  }
  const installed = postgresFolder();
  if (installed) return installed;
  throw new Error(
    "No PostgreSQL server was found. Add initdb and postgres to PATH, " +
      "or run `apt-get install postgresql` as root (Debian, Ubuntu) or " +
      "`brew install postgresql@17` (macOS)",
  );
}

/** Installs PgBouncer, for the tests of a pooler in transaction mode. */
export async function installPgBouncer() {
  if (findPgBouncer()) return;
  if (which("apt-get")) {
    await installByApt("pgbouncer");
    // The package starts a service, which the tests don't use.
    await asRoot("systemctl", ["disable", "--now", "pgbouncer"]);
  } else if (process.platform === "darwin" && which("brew")) {
    announce("pgbouncer", "brew");
    await run("brew", ["install", "pgbouncer"]);
  }
  if (findPgBouncer()) return;
  throw new Error("PgBouncer is missing. Install it, and add it to PATH");
}

/** Returns the path of PgBouncer. Debian installs it outside the PATH of ordinary users. */
export function findPgBouncer() {
  return which("pgbouncer") ?? ["/usr/sbin/pgbouncer"].find(existsSync);
}

/** Installs zsh if apt is available, for the test of its completion. macOS comes with it. */
export async function installZsh() {
  if (!which("zsh") && which("apt-get")) await installByApt("zsh");
}

/** Installs OpenSSL if apt is available, for the tests of TLS. macOS comes with it. */
export async function installOpenSsl() {
  if (!which("openssl") && which("apt-get")) await installByApt("openssl");
}

/** Packages are installed one at a time, because apt-get fails while another one is running. */
let installing = Promise.resolve();
const installByApt = (name) => installing = installing.then(() => apt(name));

/** Installs a package, if this user can act as root. */
async function apt(name) {
  if (!await asRoot("true", [])) return;
  const args = ["install", "-y", "--no-install-recommends", name];
  announce(name, "apt-get");
  if (await asRoot("apt-get", args)) return;
  await asRoot("apt-get", ["update"]);
  // Don't throw, because the caller then finds its program missing, and names the remedy.
  await asRoot("apt-get", args, run).catch((error) =>
    console.error(error.message)
  );
}

/** Runs a command as root. Other users go through sudo, which must not need a password. */
async function asRoot(command, args, execute = succeeds) {
  return process.getuid?.() === 0
    ? await execute(command, args)
    : await execute("sudo", ["-n", command, ...args]);
}

/** Debian's redis-check-rdb acts as the server when it is started as `redis-server`. */
function findRedis() {
  return ["redis-server", "valkey-server", "redis-check-rdb"]
    .map(which).find(Boolean);
}

const installs = new Map();

/** Runs `npm ci` in `folder`, unless it has already run since the lock file last changed. */
function install(folder, what, extraArgs = []) {
  // Deno and Bun share a folder, and may be requested concurrently.
  if (!installs.has(folder)) {
    const lockFile = join(folder, "package-lock.json");
    const marker = join(folder, "node_modules", ".package-lock.json");
    const isCurrent = existsSync(marker) &&
      statSync(marker).mtimeMs >= statSync(lockFile).mtimeMs;
    if (!isCurrent) announce(what, "npm ci");
    installs.set(
      folder,
      isCurrent ? Promise.resolve() : run(
        isWindows ? "npm.cmd" : "npm",
        [
          // Install everything, even if NODE_ENV or an .npmrc would omit some of it.
          ...["ci", "--prefix", folder, "--include=dev", "--include=optional"],
          // Under `npm publish --dry-run`, this command would inherit the dry run.
          ...["--no-dry-run", "--no-audit", "--no-fund", ...extraArgs],
        ],
      ),
    );
  }
  return installs.get(folder);
}

/** Returns the path of a program on PATH. */
export function which(name) {
  const names = isWindows ? [`${name}.exe`, `${name}.cmd`] : [name];
  for (const folder of (process.env.PATH ?? "").split(delimiter)) {
    for (const name of folder === "" ? [] : names) {
      if (existsSync(join(folder, name))) return join(folder, name);
    }
  }
}

/** Like which(), but ignores a program that is older than the given version. */
async function onPath(name, [major, minor]) {
  const program = which(name);
  const found = program && await version(program);
  if (!found) return undefined;
  const [, a, b] = found.map(Number);
  return a > major || (a === major && b >= minor) ? program : undefined;
}

async function version(program) {
  const { code, output } = await capture(program, ["--version"]);
  return code === 0 ? /(\d+)\.(\d+)\.\d+/.exec(output) : undefined;
}

async function checkRuns(program) {
  if (await version(program)) return program;
  throw new Error(`${program} was installed, but does not run`);
}

async function succeeds(command, args) {
  return (await capture(command, args)).code === 0;
}

/** Runs a command, and throws with its output if it fails. */
export async function run(command, args) {
  const { code, output } = await capture(command, args);
  if (code === 0) return;
  const line = [command, ...args].join(" ");
  throw new Error(`${line} exited with code ${code}:\n${output}`);
}

/**
 * Runs a command, and returns its exit code, its stdout, and as `output` both stdout and stderr in
 * the order in which they arrived.
 */
export function capture(
  command,
  args,
  { env = process.env, cwd = ROOT, limitMs } = {},
) {
  return new Promise((resolve) => {
    const child = spawn(command, args, {
      cwd,
      env,
      stdio: ["ignore", "pipe", "pipe"],
      shell: isWindows && command.endsWith(".cmd"),
      // With its own process group, a command that times out is killed along with its children.
      detached: limitMs !== undefined && !isWindows,
    });
    let output = "";
    let stdout = "";
    const limit = limitMs && setTimeout(() => {
      output +=
        `\nThe command was killed, because it ran for more than ${limitMs} ms\n`;
      kill(child);
    }, limitMs);
    if (limitMs !== undefined) detachedChildren.add(child);
    for (const stream of [child.stdout, child.stderr]) {
      stream.setEncoding("utf8").on("data", (text) => output += text);
    }
    child.stdout.on("data", (text) => stdout += text);
    const done = (code) => {
      clearTimeout(limit);
      detachedChildren.delete(child);
      resolve({ code, stdout, output });
    };
    child.on("error", (error) => {
      output += `${error.message}\n`;
      done(1);
    });
    child.on("close", (code) => done(code ?? 1));
  });
}

// A child with its own process group doesn't get the terminal's Ctrl-C, so we kill it on exit.
const detachedChildren = new Set();
process.on("exit", () => detachedChildren.forEach(kill));
for (const name of ["SIGINT", "SIGTERM", "SIGHUP"]) {
  process.on(name, () => process.exit(1));
}

function kill(child) {
  try {
    if (isWindows) child.kill();
    else process.kill(-child.pid, "SIGKILL");
  } catch {
    // It has already exited.
  }
}

/** Says what is being installed, because that can take a while. */
export function announce(what, installer) {
  process.stderr.write(`Installing ${what} with ${installer}\n`);
}
