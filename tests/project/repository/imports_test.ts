/** Imports follow the order of the folders, and form no cycle. */
import { assertEquals } from "@std/assert";
import { globSync, readdirSync, readFileSync } from "node:fs";
import { join, posix } from "node:path";
import { fileURLToPath } from "node:url";

import { test } from "../../support/test.ts";

const ROOT = fileURLToPath(new URL("../../../", import.meta.url));

/** An import. Both ends are paths from the root, except that a package keeps its specifier. */
interface Edge {
  from: string;
  to: string;
}

/** Like any other program, lock-cli can import only the public modules of the library. */
const OUTSIDE_CLI =
  /^(node:\w+|@dreamer\/utils\/lock(\/check|\/idempotency|\/postgres)?|ioredis|pg)$/;

/**
 * The source folders, from the highest layer to the lowest. A file may import from its own layer
 * and from lower ones. The second pattern matches anything else that it may import.
 */
const FOLDERS: [files: RegExp, also?: RegExp][] = [
  ...[
    "mod\\.ts",
    "src/main\\.ts",
    "src/arguments/",
    "src/commands/",
    "src/lock/",
    "src/servers/",
    "src/child/",
    "src/terminal/",
    "src/system/",
    "src/failure\\.ts",
  ].map((path): [RegExp, RegExp] => [new RegExp(`^cli/${path}`), OUTSIDE_CLI]),
  [/^mod\.ts$/],
  // RedisMutex loads ioredis to open a connection if the caller passes no client.
  [/^src\/addons\/compat\//, /^\(computed\)$/],
  [/^src\/addons\/diagnostics\//, /^node:diagnostics_channel$/],
  [/^src\/addons\/(http\/|otel\/|idempotency\/\w+\.ts$)/],
  [/^src\/addons\//],
  [/^src\/api\//],
  ...[
    "backends/(memory|postgres|quorum)/",
    "backends/redis/features/",
    "backends/redis/\\w+\\.ts",
    "backends/redis/recovery/",
    "backends/redis/probes/",
    "backends/redis/lua/",
    "backends/redis/commands/",
    "backends/redis/clients/",
    "backends/shared/",
    "core/handle/",
    "core/wait/",
    "core/attempt/",
    "core/hold/",
    "core/backend/",
    "core/common/",
    "core/util/",
  ].map((folder): [RegExp] => [new RegExp(`^src/${folder}`)]),
];

const rankOf = (path: string) =>
  FOLDERS.findIndex(([files]) => files.test(path));
const isInCli = (path: string) => path.startsWith("cli/");
/** An add-on is a separate entry point, which a program must load only if it uses it. */
const addOnOf = (path: string) => /^src\/addons\/(\w+)/.exec(path)?.[1];
const backendOf = (path: string) =>
  /^src\/backends\/(?!shared)(\w+)/.exec(path)?.[1];

/** Whether the edge points upwards, to another backend or add-on, or out of the project. */
function isForbidden({ from, to }: Edge): boolean {
  const [above, below] = [rankOf(from), rankOf(to)];
  if (above < 0) return true;
  const isOutside = below < 0 || isInCli(from) !== isInCli(to);
  if (isOutside) return !FOLDERS[above][1]?.test(to);
  const isShared = /^src\/addons\/(http|otel)\//.test(from) &&
    to.startsWith("src/addons/idempotency/shared/");
  if (addOnOf(to) && addOnOf(to) !== addOnOf(from) && !isShared) return true;
  const backends = [backendOf(from), backendOf(to)];
  return below < above ||
    backends.every(Boolean) && backends[0] !== backends[1];
}

/** Returns the files of one import cycle, or nothing if there is none. Type imports count too. */
function cycleIn(edges: Edge[]): string[] {
  const isDone = new Map<string, boolean>();
  const path: string[] = [];
  const visit = (file: string): string[] | undefined => {
    if (isDone.get(file)) return undefined;
    if (isDone.has(file)) return [...path.slice(path.indexOf(file)), file];
    isDone.set(file, false);
    path.push(file);
    for (const { from, to } of edges) {
      const cycle = from === file ? visit(to) : undefined;
      if (cycle !== undefined) return cycle;
    }
    path.pop();
    isDone.set(file, true);
  };
  for (const { from } of edges) {
    const cycle = visit(from);
    if (cycle !== undefined) return cycle;
  }
  return [];
}

/** Returns the specifiers that a file imports, including dynamic imports and type imports. */
function specifiers(source: string): string[] {
  // Skip comments, because their examples import the library by its public name.
  const code = source.replace(/^\s*\/\/.*$/gm, "")
    .replace(/\/\*[\s\S]*?\*\//g, "");
  const statement =
    /(?:^|;)\s*(?:import|export)\b[^;"'`]*?\bfrom\s*["']([^"']+)["']/gm;
  const bare = /(?:^|;)\s*import\s*["']([^"']+)["']/gm;
  const dynamic = /\bimport\s*\(\s*(?:["']([^"']+)["'])?/g;
  return [statement, bare, dynamic].flatMap((pattern) =>
    [...code.matchAll(pattern)].map((match) => match[1] ?? "(computed)")
  );
}

function edgesOf(from: string, source: string): Edge[] {
  return specifiers(source).map((specifier) => ({
    from,
    to: specifier.startsWith(".")
      ? posix.join(posix.dirname(from), specifier)
      : specifier,
  }));
}

/** The paths of the files in `folder`, from the root. */
function filesIn(folder: string): string[] {
  const exclude = ["**/node_modules", "**/dist"];
  return globSync(`${folder}/**/*.{ts,mjs}`, { cwd: ROOT, exclude }).sort();
}

const edgesIn = (paths: string[]) =>
  paths.flatMap((path) =>
    edgesOf(path, readFileSync(join(ROOT, path), "utf8"))
  );
const sources = [
  "mod.ts",
  "cli/mod.ts",
  ...filesIn("src"),
  ...filesIn("cli/src"),
];

test("every import of the sources follows the order of the folders", () => {
  const edges = edgesIn(sources);
  assertEquals(edges.length > 0, true);
  assertEquals(edges.filter(isForbidden), []);
});

test("the check rejects an import from a higher layer or from outside the project", () => {
  const edges = [
    "mod.ts npm:ioredis",
    "mod.ts src/addons/diagnostics/mod.ts",
    "mod.ts src/addons/compat/redis_mutex.ts",
    "src/api/connect.ts src/addons/postgres/mod.ts",
    "src/api/once.ts src/addons/idempotency/shared/run.ts",
    "src/addons/http/idempotent.ts src/addons/idempotency/error.ts",
    "src/addons/idempotency/results.ts src/addons/http/messages.ts",
    "src/addons/idempotency/shared/run.ts src/addons/idempotency/error.ts",
    "src/addons/diagnostics/mod.ts node:process",
    "src/api/lock.ts node:crypto",
    "src/core/common/events.ts node:diagnostics_channel",
    "src/core/wait/wait.ts src/backends/shared/glob.ts",
    "src/core/hold/renewal_scheduler.ts src/core/wait/wait.ts",
    "src/backends/redis/clients/bun.ts src/backends/redis/commands/keys.ts",
    "src/backends/quorum/turn_lock.ts src/backends/redis/backend.ts",
    "src/attic/old.ts src/core/wait/wait.ts",
    "cli/src/main.ts src/api/inspect.ts",
    "src/api/lock.ts cli/src/main.ts",
    "cli/src/lock/acquire_release.ts cli/src/commands/run.ts",
    "cli/src/terminal/report.ts cli/src/child/process_tree.ts",
    "cli/src/attic/old.ts cli/src/failure.ts",
  ].map((edge) => ({ from: edge.split(" ")[0], to: edge.split(" ")[1] }));
  assertEquals(edges.filter(isForbidden), edges);
});

test("src/ has four folders, and tests/unit mirrors them", () => {
  const folders = ["addons", "api", "backends", "core"];
  assertEquals(readdirSync(join(ROOT, "src")).sort(), folders);
  const ofTests = readdirSync(join(ROOT, "tests/unit")).sort();
  assertEquals(ofTests, folders);
});

test("no folder of the sources holds more than 16 files", () => {
  const folders = sources.map((path) => posix.dirname(path));
  const isCrowded = (folder: string) =>
    folders.filter((each) => each === folder).length > 16;
  assertEquals([...new Set(folders)].filter(isCrowded), []);
});

test("each file of the Redis backend has its own name", () => {
  const names = filesIn("src/backends/redis").map((it) => posix.basename(it));
  assertEquals(names.filter((name, i) => names.indexOf(name) !== i), []);
});

test("the files with Lua send nothing", () => {
  const sends = (path: string) =>
    /\brun(Then|InFull)?\(/.test(readFileSync(join(ROOT, path), "utf8"));
  assertEquals(filesIn("src/backends/redis/lua").filter(sends), []);
});

test("there is no import cycle, even among type imports", () => {
  const all = ["src", "cli", "nest", "examples", "tests", "tools"].flatMap(
    filesIn,
  );
  assertEquals(cycleIn(edgesIn(all)), []);
  const edges = ["a b", "b c", "d a", "c b"].map((edge) => {
    const [from, to] = edge.split(" ");
    return { from, to };
  });
  assertEquals(cycleIn(edges), ["b", "c", "b"]);
});

test("the only computed import loads ioredis", () => {
  const path = "src/addons/compat/redis_mutex/connection.ts";
  const source = readFileSync(join(ROOT, path), "utf8");
  const computed = edgesOf(path, source).filter(({ to }) =>
    to === "(computed)"
  );
  assertEquals(computed.length, 1);
  // Only the last word is the argument. The rest of the call consists of hints for bundlers.
  const calls = source.match(/\bimport\s*\([^)]*\)/g) ?? [];
  assertEquals(calls.map((call) => /\w+(?=\s*\)$)/.exec(call)?.[0]), [
    "IOREDIS",
  ]);
  assertEquals(source.match(/\bIOREDIS\b.*=.*$/gm), [
    'IOREDIS: string = "ioredis";',
  ]);
});

test("the check finds every form of import, and ignores comments", () => {
  const source = `
import a from "./a.ts";
import {
  type B,
  c,
} from './b.ts';
import * as d from "../d.ts"; import "./e.ts";
export { f } from "./f.ts";
export * from "./g.ts";
export type { H } from "./h.ts";
type I = import("./i.ts").I;
const j = await import( "./j.ts" );
const k = await import(name);
const from = "nothing";
/** import { x } from "@dreamer/utils/lock"; */
// import { y } from "y";
import.meta.url;
`;
  const found = edgesOf("src/core/x.ts", source).map((edge) => edge.to).sort();
  assertEquals(found, [
    "(computed)",
    ...["src/core/a.ts", "src/core/b.ts", "src/core/e.ts", "src/core/f.ts"],
    ...["src/core/g.ts", "src/core/h.ts", "src/core/i.ts", "src/core/j.ts"],
    "src/d.ts",
  ]);
});
