/** Measures what each library adds to a minified bundle, without its Redis client. */
import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";

import type { Cell, Report } from "./harness.ts";
import { type Esbuild, load } from "./packages.ts";

/** What a program imports to run a function under a lock. */
const PROGRAMS: Readonly<Record<string, string>> = {
  "ours, withLock": 'export { withLock } from "../../mod.ts"',
  "ours, everything": 'export * from "../../mod.ts"',
  "redlock 5": 'export { default } from "redlock"',
  "redis-semaphore": 'export { Mutex } from "redis-semaphore"',
  "redlock-universal":
    'export { createLock, IoredisAdapter } from "redlock-universal"',
  "@redis-kit/lock": 'export { Redlock } from "@redis-kit/lock"',
};

export async function size(): Promise<Report> {
  const rows: Record<string, Cell>[] = [];
  for (const [lock, program] of Object.entries(PROGRAMS)) {
    const code = await bundle(program, { minify: true });
    rows.push({
      lock,
      "minified, kB": code.length / 1_000,
      "gzipped, kB": gzipSync(code, { level: 9 }).length / 1_000,
    });
  }
  return { name: "size", title: "The size of a bundle", rows };
}

/** Bundles a program whose imports are relative to this folder. */
export async function bundle(
  program: string,
  { minify }: { minify: boolean },
): Promise<Uint8Array> {
  const { build, stop } = await load<Esbuild>("esbuild");
  const resolveDir = fileURLToPath(new URL("./", import.meta.url));
  const { outputFiles } = await build({
    stdin: { contents: program, resolveDir },
    bundle: true,
    minify,
    format: "esm",
    platform: "node",
    target: "es2022",
    external: ["ioredis", "redis"],
    write: false,
  }).finally(stop);
  return outputFiles![0].contents;
}
