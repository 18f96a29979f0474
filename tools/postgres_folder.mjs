/** Finds a PostgreSQL server on this machine. */
import { existsSync, readdirSync } from "node:fs";
import { delimiter, join } from "node:path";
import process from "node:process";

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
  return [...(process.env.PATH ?? "").split(delimiter), ...folders]
    .find((folder) =>
      folder !== "" &&
      ["initdb", "postgres"].every((name) => existsSync(join(folder, name)))
    );
}
