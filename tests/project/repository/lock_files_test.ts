/** Deno installs the tests' packages from `deno.lock`, and Bun and Node from `package-lock.json`. */
import { assertEquals } from "@std/assert";
import { readFileSync } from "node:fs";
import { join } from "node:path";

import { test } from "../../support/test.ts";
import { ROOT } from "./pages.ts";

const CLIENTS = [
  "@electric-sql/pglite",
  "@upstash/redis",
  "@valkey/valkey-glide",
  "ioredis",
  "pg",
  "postgres",
  "redis",
];

const read = (path: string) =>
  JSON.parse(readFileSync(join(ROOT, path), "utf8"));

/** Lists the versions of a package in `deno.lock`, whose keys may end with their peers. */
function versionsForDeno(name: string): string[] {
  return Object.keys(read("deno.lock").npm)
    .filter((key) => key.startsWith(`${name}@`))
    .map((key) => key.slice(name.length + 1).split("_")[0]);
}

/** Lists the versions of a package in `package-lock.json`, including those under an alias. */
function versionsForNpm(name: string): string[] {
  const packages: Record<string, { name?: string; version: string }> =
    read("tests/package-lock.json").packages;
  return Object.entries(packages)
    .filter(([path, it]) =>
      (it.name ?? path.split("node_modules/").at(-1)) === name
    )
    .map(([, { version }]) => version);
}

for (const name of CLIENTS) {
  test(`every runtime tests the same versions of ${name}`, () => {
    const forNpm = new Set(versionsForNpm(name));
    assertEquals(forNpm.size > 0, true, `${name} is not installed`);
    assertEquals(new Set(versionsForDeno(name)), forNpm);
  });
}
