/**
 * Runs the library through random schedules of calls and faults, on a simulated
 * clock and network: see `docs/design/simulation.md`.
 *
 *     node tools/simulate.mjs --seconds 600
 *     node tools/simulate.mjs --seed 7 --trace
 *     node tools/simulate.mjs --mistakes --seconds 600
 */
import process from "node:process";
import { pathToFileURL } from "node:url";

import { installPackages } from "./install.mjs";
import { installServers } from "./system/packages.mjs";
import { compile } from "./compile.mjs";

const MAIN = "tests/stress/simulation/main.ts";

await installPackages();
await installServers();
const compiled = await compile([MAIN]);
process.setSourceMapsEnabled(true);
await import(pathToFileURL(compiled[MAIN]).href);
