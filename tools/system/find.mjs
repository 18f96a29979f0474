// @ts-check
/** Finds the programs that the tests start, on the system or else in the cache. */
import { existsSync, readdirSync } from "node:fs";
import { homedir } from "node:os";
import { delimiter, join, resolve } from "node:path";
import process from "node:process";

/** Under root, PostgreSQL runs as another user, who can't read root's home folder. */
const DEFAULT_CACHE = join(
  process.getuid?.() === 0 ? "/var/cache" : join(homedir(), ".cache"),
  "dreamer-lock-tests",
);

/** The folder for downloaded servers. */
export const CACHE = resolve(process.env.LOCK_TEST_CACHE || DEFAULT_CACHE);

/** The folder inside an unpacked package that has a script to start each of its programs. */
export const LAUNCHERS = "launchers";

function foldersOnPath() {
  return (process.env.PATH ?? "").split(delimiter).filter(Boolean);
}

/**
 * Returns the path of a program on PATH.
 *
 * @param {string} name
 * @returns {string | undefined}
 */
export function which(name) {
  const file = process.platform === "win32" ? `${name}.exe` : name;
  return foldersOnPath().map((folder) => join(folder, file)).find(existsSync);
}

/** Debian's redis-check-rdb acts as the server when it is started as `redis-server`. */
export function findRedis() {
  return which("redis-server") ?? which("valkey-server") ??
    which("redis-check-rdb") ??
    [join(CACHE, "redis-tools", LAUNCHERS, "redis-server")].find(existsSync);
}

/** Returns the path of PgBouncer. Debian installs it outside the PATH of ordinary users. */
export function findPgBouncer() {
  return which("pgbouncer") ?? ["/usr/sbin/pgbouncer"].find(existsSync);
}

/** Returns the Python that can import Debian's redis-py. Another one may come first on PATH. */
export function findRedisPy() {
  const isInstalled = existsSync("/usr/lib/python3/dist-packages/redis");
  return isInstalled ? "/usr/bin/python3" : undefined;
}

/**
 * Returns the folder with `initdb` and `postgres`. Neither Debian nor Homebrew puts it on PATH.
 *
 * @returns {string | undefined}
 */
export function postgresFolder() {
  const folders = [
    ["/usr/lib/postgresql", ""],
    ["/opt/homebrew/opt", "postgresql@"],
    ["/usr/local/opt", "postgresql@"],
  ].flatMap(([folder, prefix]) =>
    (existsSync(folder) ? readdirSync(folder) : [])
      .filter((name) => name.startsWith(prefix))
      .sort((a, b) => b.localeCompare(a, "en", { numeric: true }))
      .map((name) => join(folder, name, "bin"))
  );
  return [...foldersOnPath(), ...folders, join(CACHE, "postgresql", LAUNCHERS)]
    .find((folder) =>
      ["initdb", "postgres"].every((name) => existsSync(join(folder, name)))
    );
}
