/**
 * Loads this library as its users run it. Deno runs the sources, and Node and Bun get
 * a bundle. Under tsx, every closure would be wrapped to preserve its name, which is slow
 * enough to show in the figures.
 */
import { rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { pathToFileURL } from "node:url";

import { bundle } from "./size.ts";

const library = await load();

export const acquireLock: typeof library.acquireLock = library.acquireLock;
export const withLock: typeof library.withLock = library.withLock;
export const redis: typeof library.redis = library.redis;
export const redlock: typeof library.redlock = library.redlock;
export const idempotent: typeof library.idempotent = library.idempotent;

type Library =
  & typeof import("../../mod.ts")
  & typeof import("../../src/http.ts");

async function load(): Promise<Library> {
  if ("Deno" in globalThis) {
    return {
      ...await import("../../mod.ts"),
      ...await import("../../src/http.ts"),
    };
  }
  const program =
    'export * from "../../mod.ts"; export * from "../../src/http.ts"';
  const file = join(tmpdir(), `lock-bench-${crypto.randomUUID()}.mjs`);
  await writeFile(file, await bundle(program, { minify: false }));
  try {
    return await import(pathToFileURL(file).href);
  } finally {
    await rm(file);
  }
}
