/**
 * Compares the exported names with tests/public_surface.txt, so that adding or removing a name is
 * a deliberate change that shows in a diff. `--write` updates the list.
 */
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";

import { installDeno } from "./install.mjs";
import { capture, ROOT } from "./support/programs.mjs";
import { doorsOf, membersOf } from "./support/members.mjs";

const LIST = join(ROOT, "tests", "public_surface.txt");

const deno = await installDeno();
const entryPoints = [".", ...membersOf(ROOT)]
  .flatMap((member) => doorsOf(ROOT, member));
const exported = (await Promise.all(entryPoints.map(symbols))).flat();

if (process.argv.includes("--write")) {
  writeFileSync(LIST, exported.join("\n") + "\n");
} else {
  const listed = existsSync(LIST)
    ? readFileSync(LIST, "utf8").split("\n").filter(Boolean)
    : [];
  const added = exported.filter((line) => !listed.includes(line));
  const removed = listed.filter((line) => !exported.includes(line));
  for (const line of added) console.log(`+ ${line}`);
  for (const line of removed) console.log(`- ${line}`);
  if (added.length + removed.length > 0) {
    console.log(
      "If this change is intended, run: node tools/surface.mjs --write",
    );
    process.exitCode = 1;
  }
}

/** Returns a line for each symbol of an entry point, with the entry point, kind and name. */
async function symbols({ name: entryPoint, path }) {
  // Each file gets its own run. Given several files, `deno doc` lists a symbol that is declared in
  // another one of them only as a reference.
  const { code, stdout, output } = await capture(
    deno,
    ["doc", "--json", path],
    {
      env: { ...process.env, NO_COLOR: "1" },
    },
  );
  if (code !== 0) {
    throw new Error(`deno doc ${path} exited with code ${code}:\n${output}`);
  }
  const { nodes } = JSON.parse(stdout);
  return Object.values(nodes).flatMap((node) => node.symbols)
    .map(({ name, declarations }) => {
      const kinds = declarations
        .filter((one) => one.declarationKind !== "private")
        .map((one) => one.kind);
      // Each overload is a separate declaration, so kinds can repeat.
      return { name, kinds: [...new Set(kinds)].sort() };
    })
    .filter(({ kinds }) => kinds.length > 0)
    .map(({ name, kinds }) => `${entryPoint} ${kinds.join("+")} ${name}`)
    .sort();
}
