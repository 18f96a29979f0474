/** Importing the library does no expensive work, and needs nothing that a runtime lacks. */
import { assertEquals } from "@std/assert";
import { build, stop } from "esbuild";
import { readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";

import { test } from "../../support/test.ts";

const ROOT = fileURLToPath(new URL("../../../", import.meta.url));

test("importing the library creates no error, because that is slow under Deno", async () => {
  const { outputFiles: [bundle] } = await build({
    entryPoints: [`${ROOT}mod.ts`],
    bundle: true,
    format: "iife",
    write: false,
  }).finally(stop);
  const messages: string[] = [];
  class RecordedError extends Error {
    constructor(message: string) {
      super(message);
      messages.push(message);
    }
  }
  new Function("Error", bundle.text)(RecordedError);
  assertEquals(messages, []);
});

test("the library uses no class for disposal, which the Deno of Supabase lacks", async () => {
  // The compiler can't check this, because it declares them together with `Symbol.asyncDispose`.
  const { exports } = JSON.parse(readFileSync(`${ROOT}deno.json`, "utf8"));
  const { outputFiles } = await build({
    entryPoints: Object.values<string>(exports).map((path) => ROOT + path),
    bundle: true,
    minify: true,
    format: "esm",
    platform: "node",
    packages: "external",
    outdir: ROOT,
    write: false,
  }).finally(stop);
  for (const { path, text } of outputFiles) {
    assertEquals(text.match(/DisposableStack|new SuppressedError/), null, path);
  }
});
