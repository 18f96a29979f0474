/**
 * Builds lock-cli as one file for Node that includes its clients, or as a binary that needs no
 * runtime:
 *
 *     node tools/build_cli.mjs             # cli/dist/lock-cli.mjs, and licences
 *     node tools/build_cli.mjs FILE        # only that file
 *     node tools/build_cli.mjs --binary    # cli/dist/lock-cli, compiled with Bun
 *
 * The path goes to stderr, because `npm pack` runs this script and prints the tarball's name to
 * stdout.
 */
import { chmodSync, existsSync, readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";
import process from "node:process";
import { parseArgs } from "node:util";

import { installBun, installPackages } from "./install.mjs";
import { capture, ROOT } from "./support/programs.mjs";

await installPackages();
const { values: { binary }, positionals: [file] } = parseArgs({
  options: { binary: { type: "boolean" } },
  allowPositionals: true,
});
if (binary) {
  const program = file ?? join(ROOT, "cli", "dist", "lock-cli");
  const { code, output } = await capture(await installBun(), [
    ...["build", "--compile", "--minify-syntax", join(ROOT, "cli", "mod.ts")],
    // Bytecode halves the startup time.
    ...["--bytecode", "--format", "esm"],
    // Otherwise, files in the working directory could choose the server and run code.
    ...["--no-compile-autoload-dotenv", "--no-compile-autoload-bunfig"],
    ...["--outfile", program],
  ]);
  if (code !== 0) throw new Error(output);
  console.error(program);
  process.exit(0);
}
const { build } = createRequire(join(ROOT, "tests", "package.json"))("esbuild");
/**
 * Loads `node:util` with require(). An import reads all its members, and in Node 26 one of them
 * reads `process.stderr`, which makes an inherited pipe non-blocking.
 */
const requireUtil = {
  name: "require node:util",
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^node:util$/ }, ({ kind, path }) => {
      if (kind === "import-statement") return { path, namespace: "required" };
    });
    onLoad({ filter: /./, namespace: "required" }, () => ({
      contents: 'module.exports = require("node:util");',
    }));
  },
};
const outfile = file ?? join(ROOT, "cli", "dist", "lock-cli.mjs");
const { metafile } = await build({
  absWorkingDir: ROOT,
  entryPoints: ["cli/mod.ts"],
  bundle: true,
  platform: "node",
  target: "node26",
  format: "esm",
  // Node parses the whole file at each start, so it is minified. Lines stay short, because an
  // uncaught error prints the line that threw it.
  minifySyntax: true,
  minifyWhitespace: true,
  lineLimit: 100,
  legalComments: "none",
  plugins: [requireUtil],
  metafile: true,
  logLevel: "warning",
  outfile,
  banner: {
    // The clients are CommonJS, and load Node's modules with require().
    js: `#!/usr/bin/env node
import { createRequire } from "node:module";
const require = createRequire(import.meta.url);`,
  },
});
chmodSync(outfile, 0o755);

if (file === undefined) {
  // Collect the licence of each bundled package.
  const packages = new Set(
    Object.keys(metafile.inputs).flatMap((path) =>
      /^.*node_modules\/(?:@[^/]+\/)?[^/]+/.exec(path)?.[0] ?? []
    ),
  );
  const notices = [...packages].sort().map((path) => {
    const { name, version, license } = JSON.parse(
      readFileSync(join(ROOT, path, "package.json"), "utf8"),
    );
    const text = ["LICENSE", "LICENSE.md", "LICENSE.txt", "license", "LICENCE"]
      .map((name) => join(ROOT, path, name)).find(existsSync);
    const readme = join(ROOT, path, "README.md");
    const body = text
      ? readFileSync(text, "utf8").trim()
      : existsSync(readme)
      ? /^#+ *licen[cs]e\s+(.*)/ims.exec(readFileSync(readme, "utf8"))?.[1]
      : undefined;
    return `${name} ${version} (${license})\n\n${(body ?? license).trim()}\n`;
  });
  writeFileSync(
    join(dirname(outfile), "LICENSES.txt"),
    notices.join(`\n${"-".repeat(72)}\n\n`),
  );
  console.error(outfile);
}
