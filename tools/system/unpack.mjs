// @ts-check
/** Unpacks Debian's servers into the cache, for a user who may not install packages. */
import {
  existsSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  renameSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import { basename, join } from "node:path";
import process from "node:process";

import { announce, capture, run } from "../support/programs.mjs";
import { CACHE, LAUNCHERS } from "./find.mjs";

/** A command with a time limit ends with this process, so it can't refill a removed folder. */
const LIMITED = { limitMs: 3_600_000 };

/** Puts Redis where `findRedis()` looks for it. */
export function unpackRedis() {
  return unpack("redis-tools", (folder) => {
    // The program's name decides whether it acts as the server.
    const server = "/usr/bin/redis-server";
    renameSync(join(folder, "/usr/bin/redis-check-rdb"), join(folder, server));
    addLauncher(folder, server);
  });
}

/** Puts PostgreSQL where `postgresFolder()` looks for it. */
export function unpackPostgres() {
  return unpack("postgresql", (folder) => {
    const [version] = readdirSync(join(folder, "/usr/lib/postgresql"));
    for (const name of ["initdb", "pg_basebackup", "postgres"]) {
      addLauncher(folder, `/usr/lib/postgresql/${version}/bin/${name}`);
    }
  });
}

/**
 * Unpacks a package and its missing dependencies. Their folder gets its final name only when it is
 * complete, so nobody uses the files of an interrupted or concurrent run.
 *
 * @param {string} name
 * @param {(folder: string) => void} addLaunchers
 */
async function unpack(name, addLaunchers) {
  announce(`${name} into ${CACHE}`, "apt-get");
  mkdirSync(CACHE, { recursive: true });
  removeAbandoned();
  const partial = mkdtempSync(join(CACHE, `partial-${process.pid}-`));
  const cleanUp = () => remove(partial);
  process.on("exit", cleanUp);
  try {
    const folder = join(partial, name);
    mkdirSync(join(folder, LAUNCHERS), { recursive: true });
    for (const archive of await download(name, partial)) {
      await run("dpkg", ["--extract", archive, folder], LIMITED);
    }
    addLaunchers(folder);
    // A concurrent run may have finished first.
    if (!existsSync(join(CACHE, name))) renameSync(folder, join(CACHE, name));
  } finally {
    process.off("exit", cleanUp);
    cleanUp();
  }
}

/**
 * Downloads a package and its missing dependencies into `folder`, and returns their paths.
 *
 * @param {string} name
 * @param {string} folder
 */
async function download(name, folder) {
  const archives = join(folder, "archives");
  // The system's lists may be empty or stale, and only root can update them.
  const lists = join(folder, "lists");
  for (const each of [lists, archives]) {
    mkdirSync(join(each, "partial"), { recursive: true });
  }
  const options = [
    `Dir::Cache=${folder}`,
    `Dir::Cache::Archives=${archives}`,
    `Dir::State::Lists=${lists}`,
    "Debug::NoLocking=1",
  ].flatMap((option) => ["-o", option]);
  // One broken source makes the update fail, although the others are usable.
  await capture("apt-get", [...options, "update"], LIMITED);
  await run("apt-get", [
    ...options,
    ...["install", "--reinstall", "--download-only", "--yes"],
    ...["--no-install-recommends", name],
  ], LIMITED);
  return readdirSync(archives).filter((file) => file.endsWith(".deb"))
    .map((file) => join(archives, file));
}

/**
 * Writes a script that starts a program with the libraries in `folder`.
 *
 * @param {string} folder
 * @param {string} path Where the program's package would install it.
 */
function addLauncher(folder, path) {
  // If the system already has the program's package, apt hasn't downloaded it.
  const program = existsSync(join(folder, path)) ? `$root${path}` : path;
  const script = `#!/bin/sh
root=\${0%/*}/..
for folder in "$root"/usr/lib/*-linux-* "$root"/lib/*-linux-*; do
  export LD_LIBRARY_PATH="$folder\${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
done
exec "${program}" "$@"
`;
  writeFileSync(join(folder, LAUNCHERS, basename(path)), script, {
    mode: 0o755,
  });
}

/** Removes the downloads of processes that were killed before they could clean up. */
function removeAbandoned() {
  for (const name of readdirSync(CACHE)) {
    const pid = /^partial-(\d+)-/.exec(name)?.[1];
    if (pid && !existsSync(`/proc/${pid}`)) remove(join(CACHE, name));
  }
}

/** @param {string} folder */
function remove(folder) {
  // A command that was just killed may still be writing.
  rmSync(folder, { recursive: true, force: true, maxRetries: 5 });
}
