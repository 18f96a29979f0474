/**
 * Starts one of the searches of `docs/design/simulation.md`, which is named by its folder in
 * `tests/stress`.
 *
 *     node tools/search.mjs simulation --seconds 600
 *     node tools/search.mjs exploration --faults 1
 *     node tools/search.mjs callers
 */
import process from "node:process";
import { pathToFileURL } from "node:url";

import { installPackages } from "./install.mjs";
import { installServers } from "./system/packages.mjs";
import { compile } from "./support/compile.mjs";

const [search] = process.argv.splice(2, 1);
const MAIN = `tests/stress/${search}/main.ts`;

await installPackages();
await installServers();
const compiled = await compile([MAIN]);
process.setSourceMapsEnabled(true);
await import(pathToFileURL(compiled[MAIN]).href);
