/** Lists the packages of the workspace in deno.json, and their entry points. */
import { existsSync, readFileSync } from "node:fs";
import { join, posix } from "node:path";

/** Returns the folders of the published packages other than the root, relative to the root. */
export function membersOf(root) {
  return (manifestOf(root, ".").workspace ?? [])
    .map((member) => posix.join(member))
    .filter((member) =>
      existsSync(join(root, member, "deno.json")) &&
      manifestOf(root, member).exports !== undefined
    );
}

/**
 * Returns the entry points of a package. `name` starts with the package's name, except in the root
 * package. `path` is relative to the root.
 */
export function doorsOf(root, member) {
  const { name, exports } = manifestOf(root, member);
  const entries = typeof exports === "string" ? { ".": exports } : exports;
  return Object.entries(entries).map(([subpath, path]) => ({
    name: member === "." ? subpath : posix.join(name, subpath),
    path: posix.join(member, path),
  }));
}

function manifestOf(root, member) {
  return JSON.parse(readFileSync(join(root, member, "deno.json"), "utf8"));
}
