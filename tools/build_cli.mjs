/**
 * Builds the command line tool as one file for Node, with its clients, or as a
 * program that needs no runtime:
 *
 *     node tools/build_cli.mjs             # cli/dist/lock-cli.mjs, and licences
 *     node tools/build_cli.mjs FILE        # only that file
 *     node tools/build_cli.mjs --binary    # cli/dist/lock-cli, by Bun
 */
import { chmodSync, existsSync, readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";
import process from "node:process";
import { parseArgs } from "node:util";

import { capture, installBun, installPackages, ROOT } from "./install.mjs";

await installPackages();
const { values: { binary }, positionals: [file] } = parseArgs({
  options: { binary: { type: "boolean" } },
  allowPositionals: true,
});
if (binary) {
  const program = file ?? join(ROOT, "cli", "dist", "lock-cli");
  const { code, output } = await capture(await installBun(), [
    ...["build", "--compile", "--minify-syntax", join(ROOT, "cli", "mod.ts")],
    // So it starts in half the time.
    ...["--bytecode", "--format", "esm"],
    // Or the folder in which it is started would choose the server, and code to run.
    ...["--no-compile-autoload-dotenv", "--no-compile-autoload-bunfig"],
    ...["--outfile", program],
  ]);
  if (code !== 0) throw new Error(output);
  console.log(program);
  process.exit(0);
}
const { build } = createRequire(join(ROOT, "tests", "package.json"))("esbuild");
const outfile = file ?? join(ROOT, "cli", "dist", "lock-cli.mjs");
const { metafile } = await build({
  absWorkingDir: ROOT,
  entryPoints: ["cli/mod.ts"],
  bundle: true,
  platform: "node",
  target: "node20",
  format: "esm",
  // Node reads all of it at each start. An error shows the line that threw it.
  minifySyntax: true,
  minifyWhitespace: true,
  lineLimit: 100,
  legalComments: "none",
  metafile: true,
  logLevel: "warning",
  outfile,
  banner: {
    // The clients are CommonJS, and ask for Node's modules by require().
    js: `#!/usr/bin/env node
import { createRequire } from "node:module";
const require = createRequire(import.meta.url);`,
  },
});
chmodSync(outfile, 0o755);

if (file === undefined) {
  // Each package that is in there, under its own licence.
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
  console.log(outfile);
}
