/** Finds the project's TypeScript files. All paths are relative to its root. */
import { readdirSync } from "node:fs";
import { join, posix } from "node:path";

import { ROOT } from "../support/programs.mjs";

/** Returns the TypeScript files in `folder` and below it. */
export function filesIn(folder) {
  return readdirSync(join(ROOT, folder), { withFileTypes: true })
    .filter(({ name }) => !/^(\..*|node_modules|dist)$/.test(name))
    .flatMap((entry) => {
      const path = posix.join(folder, entry.name);
      if (entry.isDirectory()) return filesIn(path);
      return path.endsWith(".ts") ? [path] : [];
    });
}

/** Whether `path` is `file` itself, or a folder that contains it. */
export function isIn(file, path) {
  return `${file}/`.startsWith(posix.join(path, "/"));
}
