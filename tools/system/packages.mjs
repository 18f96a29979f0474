// @ts-check
/** Installs the servers and other programs that come from apt or brew, if they are missing. */
import process from "node:process";

import { announce, capture, run } from "../support/programs.mjs";
import {
  findPgBouncer,
  findRedis,
  findRedisPy,
  postgresFolder,
  which,
} from "./find.mjs";
import { unpackPostgres, unpackRedis } from "./unpack.mjs";

/**
 * @typedef {object} Program
 * @property {string} name
 * @property {() => string | undefined} find Returns its path, if it is installed.
 * @property {string} apt Its package in Debian and Ubuntu.
 * @property {string[]} [brew] The arguments of `brew install`, unless macOS comes with it.
 * @property {() => Promise<void>} [installAsRoot] Replaces a plain `apt-get install`.
 * @property {() => Promise<void>} [unpack] Installs it without root.
 */

/** @type {Program} */
const REDIS = {
  name: "Redis",
  find: findRedis,
  // This package contains the server's binary, and doesn't start a service.
  apt: "redis-tools",
  brew: ["redis"],
  unpack: unpackRedis,
};

/** @type {Program} */
const POSTGRES = {
  name: "PostgreSQL",
  find: postgresFolder,
  apt: "postgresql",
  brew: ["postgresql@17"],
  unpack: unpackPostgres,
  async installAsRoot() {
    await installByApt("postgresql-common");
    // By default, the package creates a database and starts a service for it.
    const file = "/etc/postgresql-common/createcluster.conf";
    await asRoot("pg_conftool", file, "set", "create_main_cluster", "off");
    try {
      await installByApt("postgresql");
    } finally {
      await asRoot("pg_conftool", file, "remove", "create_main_cluster");
    }
  },
};

/** @type {Program} */
const PGBOUNCER = {
  name: "PgBouncer",
  find: findPgBouncer,
  apt: "pgbouncer",
  brew: ["pgbouncer"],
  async installAsRoot() {
    await installByApt("pgbouncer");
    // The package starts a service, which the tests don't use.
    await asRoot("systemctl", "disable", "--now", "pgbouncer");
  },
};

/** @type {Program} */
const CHROMIUM = {
  name: "Chromium",
  find: () =>
    which("chromium") ?? which("chromium-browser") ?? which("google-chrome"),
  apt: "chromium",
  brew: ["--cask", "chromium"],
};

/** Installs Redis and PostgreSQL for the tests. */
export async function installServers() {
  if (process.platform === "win32") {
    throw new Error(
      "On Windows, the tests need WSL. Clone the repository there, and run them again",
    );
  }
  await installAll([REDIS, POSTGRES]);
}

/** Installs a Redis-compatible server, and returns its path. */
export async function installRedis() {
  const [path] = await installAll([REDIS]);
  return path;
}

/** Installs a PostgreSQL server, and returns the folder of its programs. */
export async function installPostgres() {
  const [folder] = await installAll([POSTGRES]);
  return folder;
}

/** Installs PgBouncer, for the tests of a pooler in transaction mode. */
export async function installPgBouncer() {
  await installAll([PGBOUNCER]);
}

/** Installs a browser, for the tests of the status page. */
export async function installChromium() {
  await installAll([CHROMIUM]);
}

/** Installs the programs that some tests of lock-cli use. The other tests can run without them. */
export async function installCliUtilities() {
  const packages = {
    openssl: "openssl",
    ps: "procps",
    zsh: "zsh",
    fish: "fish",
  };
  const programs = Object.entries(packages)
    .map(([name, apt]) => ({ name, apt, find: () => which(name) }));
  await installAll(programs).catch((error) => console.error(error.message));
}

/** Installs redis-py, for the test of a lock that Python shares. The other tests can run without it. */
export async function installRedisPy() {
  const program = { name: "redis-py", apt: "python3-redis", find: findRedisPy };
  await installAll([program]).catch((error) => console.error(error.message));
}

/** Programs are installed one at a time, because apt-get fails while another one is running. */
let installing = Promise.resolve();

/**
 * Returns the paths of `programs`, or throws with one line that says what to install.
 *
 * @param {Program[]} programs
 * @returns {Promise<string[]>}
 */
async function installAll(programs) {
  let reason = "";
  for (const program of programs) {
    installing = installing.then(() => install(program)).catch((error) => {
      // An installer ends its output with the reason for its failure.
      reason = ` (${error.message.trim().split("\n").at(-1)})`;
    });
  }
  await installing;
  const missing = programs.filter(({ find }) => !find());
  if (missing.length === 0) return programs.flatMap(({ find }) => find() ?? []);

  const names = missing.map(({ name }) => name).join(" and ");
  if (process.platform === "win32") {
    throw new Error(`Cannot install ${names} on Windows`);
  }
  const command = process.platform === "darwin"
    ? ["brew install", ...missing.flatMap(({ brew = [] }) => brew)]
    : ["sudo apt-get install", ...missing.map(({ apt }) => apt)];
  throw new Error(
    `Cannot install ${names}${reason}. ` +
      `Run \`${command.join(" ")}\`, or your system's equivalent`,
  );
}

/** @param {Program} program */
async function install({ name, find, apt, brew, installAsRoot, unpack }) {
  if (find()) return;
  if (which("apt-get")) {
    const canBeRoot = (await asRoot("true")).code === 0;
    if (!canBeRoot) await unpack?.();
    else if (installAsRoot) await installAsRoot();
    else await installByApt(apt);
  } else if (brew && process.platform === "darwin" && which("brew")) {
    announce(name, "brew");
    await run("brew", ["install", ...brew]);
  }
}

/** @param {string} name */
async function installByApt(name) {
  const args = ["install", "-y", "--no-install-recommends", name];
  announce(name, "apt-get");
  if ((await asRoot("apt-get", ...args)).code === 0) return;
  await asRoot("apt-get", "update");
  const { code, output } = await asRoot("apt-get", ...args);
  if (code !== 0) throw new Error(output);
}

/**
 * Runs a command as root. Other users go through sudo, which must not need a password.
 *
 * @param {string} command
 * @param {...string} args
 */
function asRoot(command, ...args) {
  return process.getuid?.() === 0
    ? capture(command, args)
    : capture("sudo", ["-n", command, ...args]);
}
