/**
 * Runs the examples in the documentation. They can use a Redis server, an imitation of Upstash's
 * HTTP API and a PostgreSQL server.
 *
 *     deno test -A tools/test/examples.ts -- README.md docs src
 *
 * All examples share one process. `deno test --doc` would load the library and its clients again
 * for each example, which takes ten times as long as running them all.
 */
import { existsSync, readdirSync, readFileSync, statSync } from "node:fs";
import { dirname, join } from "node:path";
import process from "node:process";

import { startPostgres } from "../../tests/support/postgres/server.ts";
import { startRedis } from "../../tests/support/redis/server.ts";
import { after, test } from "../../tests/support/test.ts";
import { startUpstash } from "../../tests/support/redis/upstash_server.ts";

/** Matches a code block in Markdown or in a doc comment, unless it is marked `ignore`. */
const BLOCK = /^( *\* |)```[jt]s\n([^]*?)^\1```$/gm;

/** Matches a block that shows a migration. Its new side runs. */
const DIFF = /^```diff\n([^]*?)^```$/gm;

/** What the program around a migration already has. */
const BEFORE_DIFF = `import { withLock } from "@dreamer/utils/lock";
import { memory } from "@dreamer/utils/lock/memory";
import { createClient } from "redis";
const redis = memory();
const writeReport = () => {};
`;

const TEST_PACKAGES: Record<string, string> =
  JSON.parse(readFileSync("tests/package.json", "utf8")).devDependencies;

const server = await startRedis();
const postgres = await startPostgres();
const rest = await startUpstash(server.url);
after(async () => {
  await rest.stop();
  await Promise.all([server.stop(), postgres.stop()]);
});
Object.assign(process.env, {
  DATABASE_URL: postgres.url,
  REDIS_URL: server.url,
  UPSTASH_REDIS_REST_URL: rest.url,
  UPSTASH_REDIS_REST_TOKEN: rest.token,
  // An example that serves requests listens on a free port.
  PORT: "0",
});

for (const path of Deno.args.flatMap(filesIn)) {
  const text = readFileSync(path, "utf8");
  for (const { index, 1: margin, 2: block } of text.matchAll(BLOCK)) {
    const line = text.slice(0, index).split("\n").length;
    const code = block.split("\n").map((line) => line.slice(margin.length))
      .join("\n");
    const url = moduleOf(code, importsOf(path));
    test(`${path}:${line}`, () => import(url), {
      allowTimers: "an example may end while it holds a lock",
    });
  }
  for (const [, diff] of text.matchAll(DIFF)) {
    const code = BEFORE_DIFF + diff.replace(/^(-.*|[+ ])/gm, "");
    // TypeScript would drop the unused imports instead of checking them.
    const url = moduleOf(code, importsOf(path), "javascript");
    test(`${path}: the migration`, () => import(url));
  }
}

/** Returns a data URL for a module with this code, whose imports are resolved by `imports`. */
function moduleOf(
  code: string,
  imports: Record<string, string>,
  language = "typescript",
): string {
  const resolved = code.replace(
    /(?<= from ")[^"]+(?=";$)/gm,
    // A data URL can't import a relative path, so Deno has to resolve such a name itself.
    (name) =>
      imports[name]?.startsWith(".")
        ? name
        : imports[name] ?? toSpecifierOfTests(name),
  );
  return `data:application/${language},${encodeURIComponent(resolved)}`;
}

/** Resolves a package that the manual imports but the sources don't, such as `hono/basic-auth`. */
function toSpecifierOfTests(name: string): string {
  const [, packageName, subpath] = /^((?:@[^/]+\/)?[^/]+)(.*)$/.exec(name)!;
  const version = TEST_PACKAGES[packageName];
  return version ? `npm:${packageName}@${version}${subpath}` : name;
}

/** Returns the import map of the nearest `deno.json`. */
function importsOf(path: string): Record<string, string> {
  const folder = dirname(path);
  const manifest = join(folder, "deno.json");
  return existsSync(manifest)
    ? JSON.parse(readFileSync(manifest, "utf8")).imports ?? {}
    : importsOf(folder);
}

function filesIn(path: string): string[] {
  if (statSync(path).isFile()) return /\.(ts|md)$/.test(path) ? [path] : [];
  return readdirSync(path).sort().flatMap((name) => filesIn(join(path, name)));
}
