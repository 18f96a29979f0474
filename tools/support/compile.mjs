/**
 * Compiles TypeScript for Node, once for all processes. With tsx, each process would compile it
 * again, which takes as long as the tests themselves.
 */
import { mkdirSync, mkdtempSync, readFileSync, rmSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { createRequire } from "node:module";
import { join } from "node:path";
import process from "node:process";
import { pathToFileURL } from "node:url";

import { ROOT } from "./programs.mjs";

const folders = [];
process.on("exit", () => {
  for (const folder of folders) rmSync(folder, { recursive: true });
});

/**
 * Compiles `files` and their imports against the packages of the folder `home`. Returns the
 * compiled path of each file. The output is deleted when this process exits.
 */
export async function compile(files, home = "tests") {
  const manifest = join(ROOT, home, "package.json");
  // The output goes beside the packages, so that Node finds them from there.
  const cache = join(ROOT, home, "node_modules", ".cache");
  mkdirSync(cache, { recursive: true });
  const folder = mkdtempSync(join(cache, "compiled-"));
  folders.push(folder);
  const { build } = createRequire(manifest)("esbuild");
  const { devDependencies } = JSON.parse(readFileSync(manifest, "utf8"));
  await build({
    absWorkingDir: ROOT,
    entryPoints: files,
    bundle: true,
    splitting: true,
    packages: "external",
    // They are also listed by name, because the paths in tsconfig.json override `packages`.
    external: Object.keys(devDependencies),
    platform: "node",
    target: "node26",
    format: "esm",
    sourcemap: true,
    sourcesContent: false,
    logLevel: "warning",
    define: { "import.meta.url": "moduleUrl" },
    plugins: [sourceUrls],
    outbase: ROOT,
    outdir: folder,
  });
  return Object.fromEntries(
    files.map((file) => [file, join(folder, file.replace(/\.ts$/, ".js"))]),
  );
}

/** Makes `import.meta.url` refer to the source file instead of the compiled file. */
const sourceUrls = {
  name: "source URLs",
  setup({ onLoad }) {
    onLoad({ filter: /\.(ts|mjs)$/ }, async ({ path }) => {
      const source = await readFile(path, "utf8");
      const url = JSON.stringify(pathToFileURL(path).href);
      return {
        // The declaration shares the first line, so that line numbers don't change.
        contents: source.includes("import.meta.url")
          ? `const moduleUrl = ${url};${source}`
          : source,
        loader: path.endsWith(".ts") ? "ts" : "js",
      };
    });
  },
};
