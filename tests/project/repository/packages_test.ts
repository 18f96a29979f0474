/** Each package's manifests for npm and JSR agree with each other and with the sources. */
import { assert, assertEquals } from "@std/assert";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { join, normalize } from "node:path";
import { fileURLToPath } from "node:url";

import { versions } from "../../../tools/release/version.mjs";
import { test } from "../../support/test.ts";

const ROOT = fileURLToPath(new URL("../../../", import.meta.url));

/** The fields of a manifest that these tests read. */
interface Manifest {
  name: string;
  version: string;
  license: string;
  exports: Record<string, string>;
  typesVersions: Record<string, Record<string, string[]>>;
  files: string[];
  links?: string[];
  workspace: string[];
  publish: { include: string[] };
  dependencies?: Record<string, string>;
  peerDependencies: Record<string, string>;
  peerDependenciesMeta: Record<string, { optional: boolean }>;
}

function read(path: string): Manifest {
  return JSON.parse(readFileSync(join(ROOT, path), "utf8"));
}

function filesIn(folder: string): string[] {
  return readdirSync(join(ROOT, folder)).map((name) => join(folder, name));
}

for (const folder of [".", "cli", "nest"]) {
  test(`${folder}: the name and the license are the same on npm and JSR`, () => {
    const [npm, jsr] = ["package.json", "deno.json"]
      .map((file) => read(join(folder, file)));
    assertEquals([npm.name, npm.license], [jsr.name, jsr.license]);
  });
}

test("the version is the same everywhere (if not, run node tools/release/version.mjs)", () => {
  const { version } = read("package.json");
  for (const { file, version: there } of versions()) {
    assertEquals(there, version, String(file));
  }
  const changes = readFileSync(join(ROOT, "CHANGELOG.md"), "utf8");
  const [, latest] = /^## (\S+)/m.exec(changes) ?? [];
  assert([version, "Unreleased"].includes(latest), `${latest} in CHANGELOG.md`);
});

test("deno.json has no links, about which Deno would warn in every project that uses a clone", () => {
  assertEquals(read("deno.json").links, undefined);
});

test("each member of the workspace has a deno.json, or Deno would warn or fail in every project that uses a clone", () => {
  const lacksManifest = (member: string) =>
    !existsSync(join(ROOT, member, "deno.json"));
  assertEquals(read("deno.json").workspace.filter(lacksManifest), []);
});

test("deno/deno.json has every entry point of deno.json", () => {
  const { name, exports } = read("deno.json");
  const linked = read("deno/deno.json");
  // Deno requires the path of an export to start with "./".
  const paths = Object.entries(exports)
    .map(([path, source]) => [path, source.replace("./", "./../")]);
  assertEquals(
    [linked.name, linked.exports],
    [name, Object.fromEntries(paths)],
  );
});

test("the packages include the sources, which their declaration maps refer to", () => {
  for (const folder of [".", "nest"]) {
    const { files } = read(join(folder, "package.json"));
    for (const name of ["src", "mod.ts"]) assert(files.includes(name), folder);
  }
});

test("ioredis is an optional peer dependency, so the library can load a project's copy", () => {
  for (const path of ["package.json", "nest/package.json"]) {
    const { peerDependencies, peerDependenciesMeta } = read(path);
    assertEquals(peerDependencies.ioredis, "^5.0.0 || ^6.0.0");
    assertEquals(peerDependenciesMeta.ioredis, { optional: true });
  }
});

test("nest: every imported package is a peer dependency, so it is loaded only once", () => {
  const { dependencies, peerDependencies } = read("nest/package.json");
  assertEquals(dependencies, undefined);
  const sources = ["nest/mod.ts", ...filesIn("nest/src")]
    .map((path) => readFileSync(join(ROOT, path), "utf8")).join("\n");
  const imported = sources
    .matchAll(
      /^(?:import|export|\}).* from "(@[^/"]+\/[^/"]+|[^@./:"]+)["/]/gm,
    );
  const names = new Set([...imported].map(([, name]) => name));
  // RedisMutex loads ioredis with a computed import, which the pattern doesn't find.
  names.add("ioredis");
  assertEquals(Object.keys(peerDependencies).sort(), [...names].sort());
});

test("npm has every sub-path that JSR has, compiled from the same file", () => {
  const { exports: ofNpm, typesVersions } = read("package.json");
  const paths = Object.entries(read("deno.json").exports)
    .map(([path, source]) => ({ path, source, name: source.slice(2, -3) }));
  assertEquals(ofNpm, {
    ...Object.fromEntries(paths.map(({ path, source, name }) => [path, {
      "bun": source,
      // In Node and in bundles, import and require() load the same copy.
      "module-sync": `./dist/esm/${name}.js`,
      "module": `./dist/esm/${name}.js`,
      "require": `./dist/cjs/${name}.js`,
      "default": `./dist/esm/${name}.js`,
    }])),
    "./package.json": "./package.json",
  });
  // With `"module": "commonjs"`, TypeScript 5 and ts-jest read `typesVersions` instead of `exports`.
  const { "lock/*": [pattern], ...exact } = typesVersions["*"];
  const matched = readdirSync(join(ROOT, "src/addons"))
    .filter((name) => existsSync(join(ROOT, "src/addons", name, "mod.ts")))
    .map((name) => [`lock/${name}`, [pattern.replace("*", name)]]);
  const types = paths.filter(({ path }) => path !== ".")
    .map(({ path, name }) => [path.slice(2), [`./dist/cjs/${name}.d.ts`]]);
  assertEquals(
    { ...exact, ...Object.fromEntries(matched) },
    Object.fromEntries(types),
  );
});

test("every link of the README leads to a file that npm and JSR have", () => {
  // npm always includes the README and the license.
  const ofNpm = [...read("package.json").files, "README.md", "LICENSE"];
  const ofJsr = read("deno.json").publish.include;
  const links = readFileSync(join(ROOT, "README.md"), "utf8")
    .matchAll(/\]\((?!https?:|#)([^)#]+)/g);
  for (const [, link] of links) {
    const path = normalize(link);
    assert(existsSync(join(ROOT, path)), `There is no ${path}`);
    for (const files of [ofNpm, ofJsr]) {
      const isIn = files.some((name) => `${path}/`.startsWith(`${name}/`));
      assert(isIn, `${path} is not published`);
    }
  }
});
