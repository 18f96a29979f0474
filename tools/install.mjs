/**
 * Brings what a machine with no more than Node and npm lacks. Each function
 * gives the path of the thing, if it has one, and touches nothing when it is
 * there already.
 */
import { spawn } from "node:child_process";
import { existsSync, statSync } from "node:fs";
import { delimiter, join } from "node:path";
import process from "node:process";
import { fileURLToPath } from "node:url";

import { postgresFolder } from "./postgres_folder.mjs";

export const ROOT = fileURLToPath(new URL("../", import.meta.url));

const RUNTIMES = join(ROOT, "tools", "runtimes");
const windows = process.platform === "win32";

/** What the tests, the examples and the tools import: gives their node_modules. */
export async function installPackages() {
  const folder = join(ROOT, "tests");
  await install(folder, "the npm packages");
  return join(folder, "node_modules");
}

/** What builds the npm packages: gives the compiler's script. */
export async function installCompiler() {
  const script = join(ROOT, "node_modules", "typescript", "bin", "tsc");
  // Without scripts: one of them is the build, which asks for this.
  if (!existsSync(script)) {
    await install(ROOT, "the compiler", ["--ignore-scripts"]);
  }
  return script;
}

/** The runtime of Cloudflare Workers. */
export async function installWorkerd() {
  await install(join(ROOT, "tools", "workerd"), "Cloudflare's runtime");
}

/** What only the demo needs. */
export async function installDemoPackages() {
  await install(
    join(ROOT, "tools", "demo", "packages"),
    "a client and a compiler",
  );
}

/** What only the benchmark needs: the peers, and a bundler. */
export async function installBenchPackages() {
  const folder = join(ROOT, "tools", "bench");
  await install(folder, "the benchmark's packages");
  return join(folder, "node_modules");
}

/** Deno, 2.9 or newer: before, its node:test lacks what the suites use. */
export async function installDeno() {
  const found = await onPath("deno", [2, 9]);
  if (found) return found;
  await install(RUNTIMES, "Deno and Bun");
  const deno = join(RUNTIMES, "node_modules", "deno");
  const program = join(deno, windows ? "deno.exe" : "deno");
  // As bun's below; without it npm leaves a script that starts the program.
  if (!existsSync(program)) {
    await run(process.execPath, [join(deno, "install.cjs")]);
  }
  return await working(program);
}

/**
 * Fills Deno's own cache of the npm packages. One import of any of them fetches
 * them all, which every process that finds the cache empty would do again.
 */
export async function installDenoPackages() {
  await run(await installDeno(), ["cache", "--frozen", "examples/cache.ts"]);
}

/** Bun, 1.4 or newer: before, clients do not reconnect well under it. */
export async function installBun() {
  const found = await onPath("bun", [1, 4]);
  if (found) return found;
  await install(RUNTIMES, "Deno and Bun");
  const bun = join(RUNTIMES, "node_modules", "bun");
  const program = join(bun, "bin", "bun.exe"); // so named on every system
  // The package holds a stub until its postinstall has run, which npm skips
  // where scripts are switched off.
  if (!await version(program)) {
    await run(process.execPath, [join(bun, "install.js")]);
  }
  return await working(program);
}

/** A Redis-compatible server. */
export async function installRedis() {
  const found = server();
  if (found) return found;
  // The tools alone: they hold the server, and start no service.
  if (which("apt-get")) await installByApt("redis-tools");
  else if (process.platform === "darwin" && which("brew")) {
    say("redis, by brew");
    await run("brew", ["install", "redis"]);
  }
  const brought = server();
  if (brought) return brought;
  throw new Error(
    "No Redis server: put redis-server or valkey-server on PATH, e.g. by " +
      "`apt-get install redis-tools` (Debian, Ubuntu; needs root, or sudo " +
      "without a password) or `brew install redis` (macOS)",
  );
}

/** Chromium, for the tests of the page. */
export async function installBrowser() {
  const found = browser();
  if (found) return found;
  if (which("apt-get")) await installByApt("chromium");
  else if (process.platform === "darwin" && which("brew")) {
    say("chromium, by brew");
    await run("brew", ["install", "--cask", "chromium"]);
  }
  const brought = browser();
  if (brought) return brought;
  throw new Error("No browser: put chromium or google-chrome on PATH");
}

function browser() {
  return ["chromium", "chromium-browser", "google-chrome"]
    .map(which).find(Boolean);
}

/** The programs of a PostgreSQL server: gives their folder. */
export async function installPostgres() {
  const found = postgresFolder();
  if (found) return found;
  if (which("apt-get")) {
    await installByApt("postgresql-common");
    // Or the package would make a database, and start a service for it.
    const settings = "/etc/postgresql-common/createcluster.conf";
    const change = async (...args) =>
      await asRoot("pg_conftool", [settings, ...args]);
    await change("set", "create_main_cluster", "off");
    await installByApt("postgresql");
    await change("remove", "create_main_cluster");
  } else if (process.platform === "darwin" && which("brew")) {
    say("postgresql, by brew");
    await run("brew", ["install", "postgresql@17"]);
  }
  const brought = postgresFolder();
  if (brought) return brought;
  throw new Error(
    "No PostgreSQL server: put initdb and postgres on PATH, e.g. by " +
      "`apt-get install postgresql` (Debian, Ubuntu; needs root, or sudo " +
      "without a password) or `brew install postgresql@17` (macOS)",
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
    say("pgbouncer, by brew");
    await run("brew", ["install", "pgbouncer"]);
  }
  if (findPgBouncer()) return;
  throw new Error("PgBouncer is missing. Install it, and add it to PATH");
}

/** Returns the path of PgBouncer. Debian installs it outside the PATH of ordinary users. */
export function findPgBouncer() {
  return which("pgbouncer") ?? ["/usr/sbin/pgbouncer"].find(existsSync);
}

/** One at a time: a second apt-get fails while the first one runs. */
let installing = Promise.resolve();
const installByApt = (name) => installing = installing.then(() => apt(name));

/** Installs a package, if this user may. */
async function apt(name) {
  if (!await asRoot("true", [])) return;
  const args = ["install", "-y", "--no-install-recommends", name];
  say(`${name}, by apt-get`);
  if (await asRoot("apt-get", args)) return;
  await asRoot("apt-get", ["update"]);
  await asRoot("apt-get", args, run);
}

/** Runs a command with the rights of root, by sudo where that asks for no password. */
async function asRoot(command, args, how = succeeds) {
  return process.getuid?.() === 0
    ? await how(command, args)
    : await how("sudo", ["-n", command, ...args]);
}

/** Debian's redis-check-rdb is the server, when it is run under that name. */
function server() {
  return ["redis-server", "valkey-server", "redis-check-rdb"]
    .map(which).find(Boolean);
}

const installs = new Map();

/** `npm ci` in `folder`, unless that was done since its lock file changed. */
function install(folder, what, more = []) {
  // Deno and Bun come out of one folder, and may be asked for at once.
  if (!installs.has(folder)) {
    const wanted = join(folder, "package-lock.json");
    const there = join(folder, "node_modules", ".package-lock.json");
    const done = existsSync(there) &&
      statSync(there).mtimeMs >= statSync(wanted).mtimeMs;
    if (!done) say(`${what}, by npm ci`);
    installs.set(
      folder,
      done ? Promise.resolve() : run(
        windows ? "npm.cmd" : "npm",
        [
          // Here all of it is wanted, whatever NODE_ENV or an .npmrc leaves out.
          ...["ci", "--prefix", folder, "--include=dev", "--include=optional"],
          // `npm publish --dry-run` would pass that on to this one.
          ...["--no-dry-run", "--no-audit", "--no-fund", ...more],
        ],
      ),
    );
  }
  return installs.get(folder);
}

/** Where PATH has the program. */
function which(name) {
  const names = windows ? [`${name}.exe`, `${name}.cmd`] : [name];
  for (const folder of (process.env.PATH ?? "").split(delimiter)) {
    for (const name of folder === "" ? [] : names) {
      if (existsSync(join(folder, name))) return join(folder, name);
    }
  }
}

/** The same, if it is at least that version. */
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

async function working(program) {
  if (await version(program)) return program;
  throw new Error(`Installed, but does not run: ${program}`);
}

async function succeeds(command, args) {
  return (await capture(command, args)).code === 0;
}

async function run(command, args) {
  const { code, output } = await capture(command, args);
  if (code === 0) return;
  throw new Error(`${[command, ...args].join(" ")} gave ${code}:\n${output}`);
}

/**
 * Runs a command to its end: its exit code, what it wrote to stdout, and all
 * that it said in the order in which it said it.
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
      shell: windows && command.endsWith(".cmd"),
      // A group of its own, so that a limit ends its children with it.
      detached: limitMs !== undefined && !windows,
    });
    let output = "";
    let stdout = "";
    const limit = limitMs && setTimeout(() => {
      output += `\nNot done after ${limitMs} ms: killed\n`;
      kill(child);
    }, limitMs);
    if (limitMs !== undefined) open.add(child);
    for (const stream of [child.stdout, child.stderr]) {
      stream.setEncoding("utf8").on("data", (text) => output += text);
    }
    child.stdout.on("data", (text) => stdout += text);
    const done = (code) => {
      clearTimeout(limit);
      open.delete(child);
      resolve({ code, stdout, output });
    };
    child.on("error", (error) => {
      output += `${error.message}\n`;
      done(1);
    });
    child.on("close", (code) => done(code ?? 1));
  });
}

// What leads a group of its own does not hear the terminal's Ctrl-C.
const open = new Set();
process.on("exit", () => open.forEach(kill));
for (const name of ["SIGINT", "SIGTERM", "SIGHUP"]) {
  process.on(name, () => process.exit(1));
}

function kill(child) {
  try {
    if (windows) child.kill();
    else process.kill(-child.pid, "SIGKILL");
  } catch {
    // It was faster.
  }
}

function say(what) {
  process.stderr.write(`bringing ${what}\n`);
}
