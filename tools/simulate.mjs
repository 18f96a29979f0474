/**
 * Runs the library through random schedules of calls and faults, on a simulated
 * clock and network: see `docs/design/simulation.md`.
 *
 *     node tools/simulate.mjs --seconds 600
 *     node tools/simulate.mjs --seed 7 --trace
 *     node tools/simulate.mjs --mistakes --seconds 600
 */
import { rmSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { pathToFileURL } from "node:url";

import { bringPackages, bringRedis } from "./bring.mjs";
import { compile } from "./compile.mjs";

const MAIN = "tests/stress/simulation/main.ts";

const packages = await bringPackages();
await bringRedis();
// Several may run at once, one for each core.
const name = `simulation-${process.pid}`;
const places = await compile([MAIN], "tests", name);
process.on(
  "exit",
  () => rmSync(join(packages, ".cache", name), { recursive: true }),
);
process.setSourceMapsEnabled(true);
await import(pathToFileURL(places[MAIN]).href);
